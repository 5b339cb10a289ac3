# cmake -S examples/cuda_train -B build/cuda_train -DCMAKE_PREFIX_PATH="GRADWIRE_PREFIX;NCCL_PREFIX"
cmake_minimum_required(VERSION 3.24)
set(CMAKE_CUDA_ARCHITECTURES 80 CACHE STRING "")
project(cuda_train CXX CUDA)

find_package(gradwire REQUIRED)
find_path(NCCL_INCLUDE_DIR nccl.h REQUIRED)
find_library(NCCL_LIBRARY NAMES nccl libnccl.so.2 REQUIRED) # NVIDIA's wheel has only the second.

add_executable(cuda_train train.cu)
target_compile_options(cuda_train PRIVATE -std=c++20)
target_include_directories(cuda_train SYSTEM PRIVATE ${NCCL_INCLUDE_DIR})
target_link_libraries(cuda_train PRIVATE gradwire::gradwire ${NCCL_LIBRARY})
