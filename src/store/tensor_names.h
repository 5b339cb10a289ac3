// How the names in a checkpoint from the Hugging Face Hub relate to those of a state_dict().
#pragma once

#include "gradwire/safetensors.h"

namespace gradwire::versioning {

/// Whether it is a constant that older releases of Transformers saved, and newer ones ignore.
bool is_legacy_buffer(const safetensors::Entry& entry);

/// Whether it belongs to one of BERT's pretraining heads, which most model classes do not load.
bool is_pretraining_head(const std::string& name);

}  // namespace gradwire::versioning
