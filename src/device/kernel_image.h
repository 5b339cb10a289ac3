#pragma once

namespace gradwire::device {

/// Returns what nvcc has made of kernels.cu, or null in a build without nvcc.
const void* kernel_image();

}  // namespace gradwire::device
