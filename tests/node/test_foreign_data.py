"""What other libraries and older habits bring: Arrow data of every shape, floats as keys, a directory that somebody else has open."""

from __future__ import annotations

import ctypes
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest

import marble
from marble.errors import UnavailableError, UsageError

DEADLINE_S = 60.0
NAN = float("nan")


def shapes() -> dict[str, pa.Table]:
    """Five rows with the key 0 to 4, each time in another shape."""
    nested = pa.list_(pa.struct([("a", pa.int32()), ("b", pa.list_(pa.string()))]))
    values = [[{"a": 1, "b": ["x", None]}], None, [], [None, {"a": None, "b": None}], [{"a": 5, "b": []}]]
    long = pa.array([[{"a": 9, "b": ["gone"] * 3}], *values, [{"a": 9, "b": ["gone"]}]], nested)
    inner = pa.array([None, 7, 7, 1, 2, 3, 4], pa.int64())
    offset_lists = pa.ListArray.from_arrays(pa.array([2, 3, 3, 5, 6, 7], pa.int32()), inner)
    words = pa.chunked_array(
        [
            pa.DictionaryArray.from_arrays(pa.array([1, 0], pa.int8()), ["b", "a"]),
            pa.DictionaryArray.from_arrays(pa.array([0, None, 1], pa.int8()), ["c", "a"]),
        ]
    )
    key = pa.chunked_array([[0], [], [1, 2, 3], [4]], pa.int64())
    return {
        "sliced nested nulls": pa.table({"id": key, "v": long.slice(1, 5)}),
        "lists whose offsets do not start at 0": pa.table({"id": key, "v": offset_lists}),
        "dictionaries that differ from chunk to chunk": pa.table({"id": key, "v": words}),
        "sliced bits": pa.table({"id": key, "v": pa.array([True, None, False, True, None, True, False]).slice(1, 5)}),
        "views": pa.table({"id": key, "v": pa.array(["", "a", None, "x" * 40, "y"], pa.string_view())}),
        "large lists": pa.table({"id": key, "v": offset_lists.cast(pa.large_list(pa.int64()))}),
        "maps": pa.table({"id": key, "v": pa.array([[("a", 1)], [], None, [("b", None)], []], pa.map_("str", "int8"))}),
        "nulls": pa.table({"id": key, "v": pa.nulls(5, pa.float64())}),
    }


@pytest.mark.parametrize("name", shapes())
def test_data_comes_back_exactly_in_whatever_shape_it_came(name: str, tmp_path: Path) -> None:
    data = shapes()[name]
    type_ = data["v"].type
    plain = pa.string() if pa.types.is_dictionary(type_) or pa.types.is_string_view(type_) else type_
    schema = pa.schema([("id", pa.int64()), ("v", plain)])
    expected = data.to_pylist()
    with marble.open(tmp_path) as db:
        table = db.create_table("t", schema, key=["id"])
        table.write(data)
        table.write(data.slice(2, 2))
        assert table.scan().to_table().to_pylist() == expected
    with marble.open(tmp_path) as db:
        table = db.table("t")
        assert table.scan().to_table().to_pylist() == expected
        assert [table.get(number) for number in range(5)] == expected
        # What was read is written again, as it comes out.
        copy = db.create_table("copy", schema, key=["id"])
        copy.write(table.scan().to_reader())
        assert copy.scan().to_table().equals(table.scan().to_table())


def lying(length: int) -> pa.RecordBatch:
    """A batch with a column of three rows that says it has `length`, as a faulty producer hands it over."""
    schema, array = pa.record_batch({"id": [1, 2, 3]}).__arrow_c_array__()
    pointer = ctypes.pythonapi.PyCapsule_GetPointer
    pointer.restype, pointer.argtypes = ctypes.c_void_p, [ctypes.py_object, ctypes.c_char_p]
    # ``struct ArrowArray`` begins with its length.
    ctypes.c_int64.from_address(pointer(array, b"arrow_array")).value = length
    return pa.RecordBatch._import_from_c_capsule(schema, array)


@pytest.mark.parametrize("length", [2, 4])
def test_a_batch_whose_columns_are_longer_or_shorter_than_it_says_is_refused(length: int, tmp_path: Path) -> None:
    batch = lying(length)
    with marble.open(tmp_path) as db:
        table = db.create_table("t", batch.schema, key=["id"])
        for data in (batch, pa.Table.from_batches([batch])):
            for use in (table.write, table.delete, table.get_many):
                with pytest.raises(UsageError, match=r"3"):
                    use(data)
        assert table.count_rows() == 0


def test_zero_is_one_key_and_nan_is_none(tmp_path: Path) -> None:
    schema = pa.schema([("k", pa.float64()), ("n", pa.int64())])

    def check(table: marble.Table, total: int) -> None:
        for zero in (0.0, -0.0):
            assert table.get(zero) == {"k": 0.0, "n": total}
            assert table.get_many([zero]).num_rows == 1
            assert table.scan(between=(zero, zero)).count_rows() == 1
            assert table.scan(between=(zero, None)).count_rows() == 2
            assert table.scan(between=(None, zero)).count_rows() == 2
        uses: list[Callable[[], object]] = [
            lambda: table.get(NAN),
            lambda: table.get_many([NAN]),
            lambda: table.delete(NAN),
            lambda: table.scan(between=(NAN, None)).count_rows(),
            lambda: table.write(pa.table({"k": [NAN], "n": [1]})),
        ]
        for use in uses:
            with pytest.raises(UsageError, match="NaN"):
                use()

    with marble.open(tmp_path) as db:
        table = db.create_table("t", schema, key=["k"], merge={"n": "sum"})
        table.write(pa.table({"k": [-1.0, -0.0, 1.0], "n": [1, 1, 1]}))
        table.write(pa.table({"k": [0.0, -0.0], "n": [1, 1]}))
        check(table, 3)
    with marble.open(tmp_path) as db:
        check(db.table("t"), 3)
        db.table("t").write(pa.table({"k": [-0.0], "n": [1]}))
        check(db.table("t"), 4)
        db.table("t").delete(-0.0)
        assert db.table("t").get(0.0) is None


HOLDER = """
import sys
import marble
with marble.open(sys.argv[1]):
    print("open", flush=True)
    sys.stdin.readline()
"""


@pytest.mark.slow
def test_an_open_waits_for_who_has_the_directory_and_names_it(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-P", "-c", HOLDER, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdin is not None
        assert holder.stdout.readline() == "open\n"
        with pytest.raises(
            UnavailableError, match=rf"in use by another marble node \(process {holder.pid}\) still, after 0.2 s"
        ):
            marble.open(tmp_path, timeout_s=0.2)
        opened = []
        waiting = threading.Thread(target=lambda: opened.append(marble.open(tmp_path, timeout_s=DEADLINE_S)))
        waiting.start()
        holder.stdin.write("\n")
        holder.stdin.flush()
        waiting.join(DEADLINE_S)
        opened[0].close()
    for wrong in (-1, NAN, "1"):
        with pytest.raises(UsageError, match="timeout_s must be 0 to"):
            marble.open(tmp_path, timeout_s=wrong)  # type: ignore[arg-type]


@pytest.mark.long
def test_a_hundred_opens_and_closes_leave_nothing(tmp_path: Path) -> None:
    """In a process of its own, where nothing ends meanwhile that earlier tests have left."""
    command = [sys.executable, "-P", __file__, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * DEADLINE_S)
    assert done.returncode == 0, done.stderr


def open_and_close(tmp_path: Path) -> None:
    def held() -> tuple[int, int]:
        gc.collect()
        return len(os.listdir("/proc/self/fd")), threading.active_count()

    def resident() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def use() -> None:
        with marble.open(tmp_path) as db:
            table = db.create_table("t", pa.schema([("id", pa.int64())]), key=["id"], exist_ok=True)
            table.write(pa.table({"id": range(1000)}))
            assert table.count_rows() == 1000

    for _ in range(10):
        use()
    before, memory = held(), resident()
    for _ in range(100):
        use()
    assert (after := held()) == before, (before, after)
    # A thread's stack or a log's buffers, kept a hundred times, would be more.
    assert resident() - memory < 32 << 20


if __name__ == "__main__":
    open_and_close(Path(sys.argv[1]))
