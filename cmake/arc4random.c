// A static libstdc++ that was built on glibc 2.36 or later refers to arc4random, for
// std::random_device. That alone would keep a wheel from loading on an older glibc, such as
// Ubuntu 22.04's. This definition is private to each binary.
#include <stdint.h>
#include <stdlib.h>
#include <unistd.h>

__attribute__((visibility("hidden"))) uint32_t arc4random(void) {
  uint32_t value;
  if (getentropy(&value, sizeof value) != 0) abort();  // So does glibc's.
  return value;
}
