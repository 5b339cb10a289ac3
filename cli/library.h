// The command uses the names of src/files without qualification.
#pragma once

namespace gradwire::files {}

namespace gradwire::cli {
using namespace files;
}
