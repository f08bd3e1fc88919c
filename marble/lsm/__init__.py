"""The tables' rows: memtables in front of sorted files in levels.

`machine` applies committed entries (docs/design/apply.md); `store` flushes, and compacts what `compaction` has chosen; `files`
are written, checked and removed; `view` is what readers see, `damage` what is done about a broken file.
"""
