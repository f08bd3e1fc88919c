"""SQL over datasets, run by DuckDB. It knows nothing of databases: `marble.database.sql` says what tables there are.

DuckDB is an extra, imported when the first query comes.
"""
