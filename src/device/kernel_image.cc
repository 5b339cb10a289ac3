#include "device/kernel_image.h"

#ifdef GRADWIRE_KERNEL_IMAGE
asm(".pushsection .rodata\n.balign 8\ngradwire_kernel_image:\n"
    ".incbin \"" GRADWIRE_KERNEL_IMAGE "\"\n.popsection");
extern "C" [[gnu::visibility("hidden")]] const char gradwire_kernel_image[];
#endif

namespace gradwire::device {

const void* kernel_image() {
#ifdef GRADWIRE_KERNEL_IMAGE
  return gradwire_kernel_image;
#else
  return nullptr;
#endif
}

}  // namespace gradwire::device
