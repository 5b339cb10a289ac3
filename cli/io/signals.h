// What the command does when it gets a signal.
#pragma once

namespace gradwire::cli {

/// SIGINT, SIGTERM and SIGHUP remove the temporary files, then end the process as usual. A closed
/// pipe or a size limit becomes an error of write(). A mapped input that shrinks ends with exit
/// code 2.
void install_signal_handlers();

}  // namespace gradwire::cli
