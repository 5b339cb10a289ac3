"""Long training runs: DGC until convergence, and pre-training under AdamW."""
