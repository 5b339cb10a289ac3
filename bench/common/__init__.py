"""Sample data and reporting helpers that the benchmarks share."""
