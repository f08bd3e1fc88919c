"""A shop over HTTP: ``uvicorn service:app --workers 3 --timeout-graceful-shutdown 3``"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Annotated, Any, NamedTuple

import pyarrow as pa
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse, StreamingResponse
from pydantic import BaseModel

import marble

CLUSTER = marble.RaftClusterConfig("shop", ["127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003"])
STOCK = pa.schema([("item", pa.string()), ("count", pa.int64())])
ORDERS = pa.schema([("id", pa.string()), ("item", pa.string())])


class Order(BaseModel):
    id: str  # chosen by the buyer, and reused in retries
    item: str


class Shop(NamedTuple):
    db: marble.aio.Database
    stock: marble.aio.Table
    orders: marble.aio.Table


def database() -> AbstractAsyncContextManager[marble.aio.Database]:
    """Run a node in this worker. Tests set MARBLE_URL to :memory:."""
    url = os.environ.get("MARBLE_URL")
    return marble.aio.connect(url) if url else marble.aio.serve(CLUSTER, "data")


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, Shop]]:
    async with database() as db:
        stock = await db.create_table("stock", STOCK, key=["item"], exist_ok=True)
        orders = await db.create_table("orders", ORDERS, key=["id"], exist_ok=True)
        yield {"shop": Shop(db, stock, orders)}


def shop_of(request: Request) -> Shop:
    shop: Shop = request.state.shop
    return shop


InShop = Annotated[Shop, Depends(shop_of)]
app = FastAPI(lifespan=lifespan)


@app.exception_handler(marble.UnavailableError)
@app.exception_handler(marble.OutcomeUnknownError)
async def try_again(_: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 503, {"Retry-After": "1"})


@app.put("/stock/{item}")
async def fill(item: str, count: int, shop: InShop) -> None:
    await shop.stock.write({"item": item, "count": count})


@app.post("/orders")
async def sell(order: Order, shop: InShop) -> Order:
    """Take one item from stock, once per order id."""
    try:
        async with shop.db.transaction() as t:
            t.write("orders", order.model_dump(), if_absent=True)
            t.require("stock", order.item, at_least={"count": 1})
            t.add("stock", order.item, {"count": -1})
    except marble.ConditionError:
        known = await shop.orders.get(order.id)
        if known != order.model_dump():
            why = f"there is no {order.item} left" if known is None else "another order has this id"
            raise HTTPException(409, why) from None
    return order


@app.get("/report")
async def report(shop: InShop) -> list[dict[str, Any]]:
    query = "select item, count(*) as sold from orders group by item order by item"
    found: list[dict[str, Any]] = (await shop.db.sql(query)).to_pylist()
    return found


@app.get("/events")
async def events(
    shop: InShop,
    last_event_id: Annotated[int | None, Header()] = None,
) -> StreamingResponse:
    """Stream new orders. A browser that reconnects resumes, or gets a `missed` event."""

    async def send() -> AsyncIterator[str]:
        async with shop.orders.changes(last_event_id, snapshot=bool(last_event_id)) as changes:
            yield f"id: {changes.index}\n\n"  # a position to resume from, before any order
            async for batch in changes:
                if batch["_marble_operation"][0].as_py() == "delete_range":  # a snapshot begins
                    yield "id:\nevent: missed\ndata:\n\n"  # without an id, it resumes from now
                    return
                sold = json.dumps(batch.select(ORDERS.names).to_pylist())
                yield f"id: {changes.index}\ndata: {sold}\n\n"

    return StreamingResponse(send(), media_type="text/event-stream")
