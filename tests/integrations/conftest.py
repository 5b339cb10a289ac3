import ranks

# Importing these takes longer than most of the jobs, and every rank of every test would repeat it.
ranks.PRELOADED += ["accelerate", "lightning.fabric", "lightning.pytorch", "transformers.trainer"]
