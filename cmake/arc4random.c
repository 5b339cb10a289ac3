// A static libstdc++ that was built on glibc 2.36 or later refers to arc4random, for
// std::random_device. That alone would keep the NCCL plugin from loading on an older glibc, such as
// Ubuntu 22.04's. This definition is private to the plugin.
#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

uint32_t arc4random(void) {
  uint32_t value;
  if (getentropy(&value, sizeof value) != 0) abort();  // So does glibc's.
  return value;
}
