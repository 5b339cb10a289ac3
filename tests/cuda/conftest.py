import ranks
from nccl.conftest import start, two_hosts  # noqa: F401

ranks.PRELOADED += ["transformers.trainer", "transformers.models.gpt2.modeling_gpt2"]
