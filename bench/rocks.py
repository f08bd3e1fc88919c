"""RocksDB through rocksdict. These objects live in the process of `rocks_process.py`, under Python 3.14."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
from work import Keys, Layout, Pair, Shape


class RocksStore:
    """A `work.Store` in RocksDB."""

    def __init__(self, path: Path, shape: Shape, layout: Layout | None) -> None:
        import rocksdict

        shape.generate()
        self._module = rocksdict
        options = rocksdict.Options(raw_mode=True)
        options.create_if_missing(True)
        if layout is not None and layout.counted:
            options.enable_statistics()
        options.set_compression_type(rocksdict.DBCompressionType.none())
        blocks = rocksdict.BlockBasedOptions()
        blocks.set_bloom_filter(10, False)
        blocks.set_block_cache(rocksdict.Cache(64 << 20 if layout is None else layout.cache_bytes(shape)))
        options.set_block_based_table_factory(blocks)
        if layout is not None:
            options.set_disable_auto_compactions(True)
            options.set_write_buffer_size(4 << 30)
            options.set_level_zero_slowdown_writes_trigger(1 << 20)
            options.set_level_zero_stop_writes_trigger(1 << 20)
            options.set_target_file_size_base(1 << 40)
        self._options = options
        self.database = rocksdict.Rdict(str(path), options)
        self._sync, self._no_sync = rocksdict.WriteOptions(), rocksdict.WriteOptions()
        self._sync.sync = True

    def write(self, shape: Shape, first: int, end: int, *, sync: bool) -> None:
        options = self._sync if sync else self._no_sync
        for batch in shape.batches[first:end]:
            writes = self._module.WriteBatch(raw_mode=True)
            put = writes.put
            for key, value in batch:
                put(key, value)
            self.database.write(writes, options)

    def put(self, singles: Sequence[tuple[Pair, pa.RecordBatch]], *, sync: bool) -> None:
        options, put = self._sync if sync else self._no_sync, self.database.put
        for (key, value), _ in singles:
            put(key, value, options)

    def flush(self) -> None:
        self.database.flush()

    def get(self, keys: Sequence[bytes]) -> None:
        get = self.database.get
        for key in keys:
            get(key)

    def get_many(self, keys: Keys) -> int:
        values = self.database.get(keys.listed)
        return len(values) - values.count(None)

    def scan(self) -> int:
        return len(list(self.database.items(read_opt=self._read_options())))

    def prefix(self, prefix: bytes) -> int:
        return self._range(prefix, prefix[:-1] + bytes([prefix[-1] + 1]))

    def between(self, first: bytes, last: bytes) -> int:
        return self._range(first, last + b"\0")

    def delete_range(self, first: bytes, last: bytes) -> None:
        self.database.delete_range(first, last + b"\0", self._sync)

    def _range(self, lower: bytes, upper: bytes) -> int:
        options = self._read_options()
        options.set_iterate_upper_bound(upper)
        return len(list(self.database.items(from_key=lower, read_opt=options)))

    def _read_options(self) -> Any:
        options = self._module.ReadOptions()
        options.set_readahead_size(2 << 20)
        return options

    def statistics(self) -> str:
        return str(self._options.get_statistics())

    def close(self) -> None:
        self.database.close()


class UnsyncedPuts:
    """Puts `pairs` one by one into a RocksDB with default options."""

    def __init__(self, path: Path, pairs: Sequence[Pair]) -> None:
        import rocksdict

        self._database = rocksdict.Rdict(str(path), rocksdict.Options(raw_mode=True))
        self._pairs = pairs

    def __call__(self) -> None:
        put = self._database.put
        for key, value in self._pairs:
            put(key, value)

    def close(self) -> None:
        self._database.close()
