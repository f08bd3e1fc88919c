"""Nexmark's queries as incremental operators. Each keeps its answer in the table ``results``, and bounds the rest of its state.

All columns are int64. ``t`` is a transaction of marble, or the same methods over RocksDB.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from events import HORIZON, Events

HOP, GAP, DAY = 5_000, 1_000, 100_000


class State(NamedTuple):
    """A table; without a ``key``, a queue. ``keep`` is "first", or the column whose largest value stays.

    With a ``ttl``, a row expires when the watermark is so far past its column "time".
    """

    key: str
    values: str = ""
    merge: dict[str, str] | None = None
    keep: str | None = None
    ttl: int | None = None

    @property
    def schema(self) -> pa.Schema:
        return pa.schema(dict.fromkeys(f"{self.key} {self.values}".split(), pa.int64()))


class Query(NamedTuple):
    process: Callable[[Any, Events], None]
    tables: dict[str, State]
    sql: str
    """The same answer, from all events."""
    second_stage: Callable[[Any, pa.RecordBatch], None] | None = None
    """Consumes the queue "shuffle"."""


QUERIES: dict[str, Query] = {}
TIMERS = State("deadline id")


def query(sql: str, second_stage: Any = None, **tables: State) -> Callable[[Callable[[Any, Events], None]], None]:
    return lambda process: QUERIES.update({process.__name__: Query(process, tables, sql, second_stage)})


def rows(**columns: Any) -> pa.Table:
    return pa.table(columns)


def fire(t: Any, watermark: int, deadlines: Any, ids: Any) -> pa.Array:
    """Set timers for `ids`. Returns the ids of those timers that `watermark` has passed, and removes them."""
    t.write("timers", rows(deadline=deadlines, id=ids))
    due = t.scan("timers", between=(None, watermark - 1)).to_table()
    t.delete("timers", due)
    return pc.unique(due["id"])


def buckets(times: pa.Array, width: int) -> np.ndarray:
    return times.to_numpy() // width


@query(
    "select auction, seller, state from auctions join persons on seller = person where category = 0 and state < 3",
    persons=State("person", "state time", ttl=HORIZON),
    results=State("auction", "seller state"),
)
def q3(t: Any, e: Events) -> None:
    """Auctions of one category by sellers from three states."""
    auctions = e.auctions.filter(pc.equal(e.auctions["category"], 0))
    t.write("persons", e.persons.filter(pc.less(e.persons["state"], 3)))
    states = t.get_many("persons", auctions["seller"])["state"]
    t.write("results", rows(auction=auctions["auction"], seller=auctions["seller"], state=states).drop_null())
    t.advance_watermark("persons", e.watermark)


def add_up(t: Any, sold: pa.RecordBatch) -> None:
    t.write("results", rows(category=sold["category"], total=sold["price"], n=pa.repeat(1, len(sold))))


@query(
    """select category, sum(price), count(*) from (
        select category, max(price) as price from bids b join auctions a using (auction)
        where b.time between a.time and expires group by auction, category) group by category""",
    second_stage=add_up,
    shuffle=State("", "category price"),
    auctions=State("auction", "category time expires"),
    best=State("auction", "category price", {"price": "max"}),
    timers=TIMERS,
    results=State("category", "total n", {"total": "sum", "n": "sum"}),
)
def q4(t: Any, e: Events) -> None:
    """The sum and number of closing prices in each category. The first stage is keyed by auction, the second by category."""
    t.write("auctions", e.auctions.drop_columns("seller"))
    found, time = t.get_many("auctions", e.bids["auction"]), e.bids["time"]
    in_time = pc.and_(pc.less_equal(found["time"], time), pc.less_equal(time, found["expires"]))
    t.write("best", rows(auction=e.bids["auction"], category=found["category"], price=e.bids["price"]).filter(in_time))
    closed = fire(t, e.watermark, e.auctions["expires"], e.auctions["auction"])
    t.write("shuffle", t.get_many("best", closed).drop_columns("auction").drop_null())
    t.delete("auctions", closed)
    t.delete("best", closed)


@query(
    f"""select (time // {HOP} + hop) * {HOP} as deadline, auction, count(*) as n from bids, (values (1), (2)) hops(hop)
    group by deadline, auction qualify n = max(n) over (partition by deadline)""",
    counts=State("deadline auction", "n", {"n": "sum"}),
    results=State("deadline auction", "n"),
)
def q5(t: Any, e: Events) -> None:
    """The auctions with the most bids in each sliding window."""
    for hop in (1, 2):
        deadlines = (buckets(e.bids["time"], HOP) + hop) * HOP
        t.write("counts", rows(deadline=deadlines, auction=e.bids["auction"], n=pa.repeat(1, len(deadlines))))
    closed = t.scan("counts", between=(None, e.watermark)).to_table()
    most = closed.group_by("deadline").aggregate([("n", "max")])
    t.write("results", closed.join(most, ["deadline", "n"], ["deadline", "n_max"], "left semi", use_threads=False))
    t.delete_ranges("counts", most["deadline"])


@query(
    f"""select bidder, min(time), max(time), count(*) from (
        select *, sum(begins) over (partition by bidder order by time) as session from (
            select *, coalesce(time - lag(time) over (partition by bidder order by time) > {GAP}, true)::int as begins from bids))
    group by bidder, session""",
    sessions=State("bidder first", "last n"),
    timers=TIMERS,
    results=State("bidder first", "last n"),
)
def q11(t: Any, e: Events) -> None:
    """Each bidder's sessions. A late bid may join two of them."""
    new = rows(bidder=e.bids["bidder"], first=e.bids["time"], last=e.bids["time"], n=pa.repeat(1, len(e.bids)))
    latest = new.group_by("bidder").aggregate([("last", "max")])
    due = fire(t, e.watermark, pc.add(latest["last_max"], GAP), latest["bidder"])
    bidders = pc.unique(pa.chunked_array([due, *latest["bidder"].chunks]))
    stored = pa.table(t.scan_many("sessions", bidders).drop_columns("_marble_request")).cast(new.schema)
    parts = pa.concat_tables([stored, new]).sort_by([("bidder", "ascending"), ("first", "ascending")])
    bidder, first, last, n = (column.to_numpy() for column in parts.columns)
    shift = np.cumsum(np.diff(bidder, prepend=-1) != 0) << 40  # so that no session spans two bidders
    starts = np.flatnonzero(first + shift - np.maximum.accumulate(np.r_[0, (last + shift)[:-1]]) > GAP)
    sessions = rows(
        bidder=bidder[starts], first=first[starts], last=np.maximum.reduceat(last, starts), n=np.add.reduceat(n, starts)
    )
    is_closed = pc.less(sessions["last"], e.watermark - GAP)
    t.delete("sessions", stored.select(["bidder", "first"]))
    t.write("sessions", sessions.filter(pc.invert(is_closed)))
    t.write("results", sessions.filter(is_closed))


@query(
    f"select time // {DAY} as day, count(*), count(distinct bidder), count(distinct auction) from bids group by day",
    bidder=State("time id", ttl=DAY),
    auction=State("time id", ttl=DAY),
    results=State("day", "bids bidder auction", dict.fromkeys(("bids", "bidder", "auction"), "sum")),
)
def q15(t: Any, e: Events) -> None:
    """Each day's bids, distinct bidders and distinct auctions."""
    days = buckets(e.bids["time"], DAY)
    first, count = days.min(), np.ptp(days) + 1
    sums = {"day": np.arange(first, first + count), "bids": np.bincount(days - first)}
    for name in ("bidder", "auction"):
        pairs = rows(time=days * DAY, id=e.bids[name]).group_by(["time", "id"]).aggregate([])
        new = pairs.filter(t.get_many(name, pairs)["id"].is_null())
        t.write(name, new)
        t.advance_watermark(name, e.watermark)
        sums[name] = np.bincount(buckets(new["time"], DAY) - first, minlength=count)
    t.write("results", rows(**sums))


@query(
    f"select auction, time // {DAY} as day, count(*), min(price), max(price), sum(price) from bids group by auction, day",
    results=State("auction day", "n low high total", {"n": "sum", "low": "min", "high": "max", "total": "sum"}),
)
def q17(t: Any, e: Events) -> None:
    """Statistics of each auction and day."""
    price, keys = e.bids["price"], {"auction": e.bids["auction"], "day": buckets(e.bids["time"], DAY)}
    t.write("results", rows(**keys, n=pa.repeat(1, len(price)), low=price, high=price, total=price))


@query(
    """select bidder, auction, time, price from bids
    qualify row_number() over (partition by bidder, auction order by time desc, bid desc) = 1""",
    results=State("bidder auction", "time price", keep="time"),
)
def q18(t: Any, e: Events) -> None:
    """Each bidder's last bid in each auction."""
    t.write("results", e.bids.drop_columns("bid"))


@query(
    "select auction, price, bid from bids qualify row_number() over (partition by auction order by price desc, bid desc) <= 10",
    results=State("auction price bid"),
)
def q19(t: Any, e: Events) -> None:
    """The ten highest bids of each auction."""
    t.write("results", e.bids.select(["auction", "price", "bid"]))
    ranked = t.scan_many("results", pc.unique(e.bids["auction"]), reverse=True)
    request = ranked["_marble_request"].to_numpy()
    ranks = np.arange(len(request)) - np.searchsorted(request, request)
    t.delete("results", ranked.drop_columns("_marble_request").filter(ranks >= 10))


@query(
    "select bid, auction, price, seller from bids join auctions using (auction) where category = 0",
    auctions=State("auction", "seller time", ttl=HORIZON),
    results=State("bid", "auction price seller"),
)
def q20(t: Any, e: Events) -> None:
    """The bids of one category, with their auctions."""
    auctions = e.auctions.filter(pc.equal(e.auctions["category"], 0))
    t.write("auctions", auctions.select(["auction", "seller", "time"]))
    sellers = t.get_many("auctions", e.bids["auction"])["seller"]
    t.write("results", e.bids.select(["bid", "auction", "price"]).append_column("seller", sellers).drop_null())
    t.advance_watermark("auctions", e.watermark)


@query(
    "select bidder, auction, min(bid) from bids group by bidder, auction",
    results=State("bidder auction", "bid", keep="first"),
)
def keep_first(t: Any, e: Events) -> None:
    """Each bidder's first bid in each auction."""
    t.write("results", e.bids.select(["bidder", "auction", "bid"]))


@query(
    "select bid, a.auction from bids b asof join auctions a on bidder = seller and b.time >= a.time",
    offers=State("seller time", "auction", ttl=HORIZON),
    results=State("bid", "auction"),
)
def as_of(t: Any, e: Events) -> None:
    """For each bid, the last auction that its bidder had opened by then."""
    t.write("offers", e.auctions.select(["seller", "time", "auction"]))
    found = t.scan_many("offers", e.bids["bidder"], between=(None, e.bids["time"]), reverse=True, limit=1)
    t.write("results", rows(bid=e.bids["bid"].take(found["_marble_request"]), auction=found["auction"]))
    t.advance_watermark("offers", e.watermark)
