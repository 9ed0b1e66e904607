"""The table of examples. Each module has `ROWS`, and may have `WITHOUT_TRIALS`."""
