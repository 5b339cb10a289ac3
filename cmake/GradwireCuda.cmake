# Compiles src/device/kernels.cu with nvcc, and embeds the result in the library. Nothing links
# against CUDA. Without nvcc the library has no kernels, and says so when a GPU asks for them.

if(GRADWIRE_CUDA STREQUAL "OFF")
  return()
endif()

# NVIDIA's wheel is in build/nvcc after scripts/setup.sh, or among pip's build requirements.
find_program(
  GRADWIRE_NVCC nvcc
  HINTS ${PROJECT_SOURCE_DIR}/build/nvcc ${CMAKE_PREFIX_PATH}
  PATHS /usr/local/cuda
  PATH_SUFFIXES nvidia/cu13/bin bin
  NO_CMAKE_FIND_ROOT_PATH)
if(GRADWIRE_NVCC)
  execute_process(COMMAND ${GRADWIRE_NVCC} --version OUTPUT_VARIABLE gradwire_nvcc_text)
  string(REGEX MATCH "release ([0-9.]+)" gradwire_nvcc_release "${gradwire_nvcc_text}")
endif()
if(NOT gradwire_nvcc_release OR CMAKE_MATCH_1 VERSION_LESS 13)
  if(NOT GRADWIRE_CUDA STREQUAL "AUTO")
    message(FATAL_ERROR "The kernels need nvcc 13. Name it in GRADWIRE_NVCC, install the package "
                        "nvidia-cuda-nvcc with pip, or pass -DGRADWIRE_CUDA=OFF.")
  endif()
  message(STATUS "gradwire: nvcc 13 is not found, so the library will have no GPU kernels")
  unset(GRADWIRE_NVCC CACHE)
  return()
endif()

file(GLOB_RECURSE gradwire_kernel_sources CONFIGURE_DEPENDS src/device/codec/* src/device/*.cu
     src/device/sparse/*.h)
set(gradwire_kernel_image ${CMAKE_CURRENT_BINARY_DIR}/kernels.fatbin)
# nvcc only preprocesses with the host's compiler, so the release of that does not matter.
# Results must have the host's bits, so no product is fused with a sum.
set(gradwire_nvcc_options -std=c++20 -allow-unsupported-compiler -Xfatbin=-compress-all -fmad=false)
if(NOT CMAKE_CROSSCOMPILING)
  list(APPEND gradwire_nvcc_options -ccbin ${CMAKE_CXX_COMPILER})
endif()
# Machine code also serves the later GPUs of its generation. The driver compiles PTX for others.
add_custom_command(
  OUTPUT ${gradwire_kernel_image}
  COMMAND ${GRADWIRE_NVCC} ${gradwire_nvcc_options} -Isrc -Iinclude -fatbin -arch=compute_80
          -code=sm_80,sm_90,sm_100,sm_120,compute_80 src/device/kernels.cu
          -o ${gradwire_kernel_image}
  DEPENDS ${gradwire_kernel_sources} src/device/simt.h src/device/kernel_list.h
  WORKING_DIRECTORY ${PROJECT_SOURCE_DIR}
  COMMENT "Compiling the GPU kernels"
  VERBATIM)
set_source_files_properties(
  src/device/kernel_image.cc
  PROPERTIES OBJECT_DEPENDS ${gradwire_kernel_image}
             SKIP_UNITY_BUILD_INCLUSION ON
             COMPILE_DEFINITIONS GRADWIRE_KERNEL_IMAGE="${gradwire_kernel_image}")
