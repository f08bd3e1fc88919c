"""People's files as Arrow rows: whatever program saved them, in whatever country.

`encoding` makes UTF-8 of bytes, `delimited` finds the cells and refuses open quotes, `escapes` rewrites quotes for pyarrow.
`inference` says what numbers and dates the cells write, `digits` which type keeps them, `converting` makes values of them, and `types` says
how users call their types. `json_lines` reads JSON, with `json_types` and `json_values`. `reader` is what the commands use.

`pyarrow.csv`, `csv` and `json` do the parsing. Dialects and types are decided here, because the libraries' own detection silently
changes values: see ``test_files_that_parsing_libraries_misread``.

Where a file can be read in two ways, it is not guessed: the error names the line, the value and the option.
"""
