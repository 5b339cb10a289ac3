"""ShardedOptimizer: optimizer state partitioned over the ranks."""
