import os

import ranks

# Some mirrors' settings ask for decades, but httpcore2 2.19 overflows beyond 24 days.
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "0")) > 10**6:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(10**6)

# Importing these takes longer than most of the jobs, and every rank of every test would repeat it.
ranks.PRELOADED += ["accelerate", "lightning.fabric", "lightning.pytorch", "transformers.trainer"]
