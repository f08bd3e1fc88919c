"""SQL over datasets, run by DuckDB. It knows nothing of databases: `marble.database.sql` says what tables there are.

DuckDB is imported when the first query comes.
"""
