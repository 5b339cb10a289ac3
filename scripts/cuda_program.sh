#!/usr/bin/env bash
# scripts/cuda_program.sh SOURCE NODES RANKS_PER_NODE builds a program that uses
# gradwire/cuda.h, and runs its ranks as the hosts of a cluster, over loopback. They run on the
# stand-in, or with GRADWIRE_TEST_DEVICE=cuda all on the first real GPU.
# It needs `make build` and `scripts/setup.sh gpu`.
set -euo pipefail
cd "$(dirname "$0")/.."
source=$1 nodes=$2 per_node=$3
cuda=$PWD/build/nvcc/nvidia/cu13 nccl=$PWD/build/nvidia/nvidia/nccl
program=build/cuda-programs/$(basename "${source%.*}")
mkdir -p "${program%/*}"
includes=(-std=c++20 -O2 -Iinclude -Isrc -Itests/cpp -isystem "$cuda/include" -isystem "$nccl/include"
  -isystem build/nvidia/nvidia/cu13/include)
libraries=(build/release/libgradwire.a -lzstd -lgtest_main -lgtest "$nccl/lib/libnccl.so.2"
  "$cuda/lib/libcudart.so.13" "-Wl,-rpath,$nccl/lib:$cuda/lib")
export NCCL_NET=Socket NCCL_SOCKET_IFNAME=lo NCCL_RAS_ENABLE=0
export NODES=$nodes WORLD_SIZE=$((nodes * per_node)) LOCAL_RANK=0

compiler=($(command -v ccache) "${CXX:-c++}" -Wall -Wextra -Werror -xc++)
if [ "${GRADWIRE_TEST_DEVICE:-}" = cuda ] && [ -z "${CUDA_ON_CPU:-}" ]; then
  [[ $source != *.cu ]] || compiler=("$cuda/bin/nvcc" -arch=all-major)
else
  scripts/setup_nccl.sh
  includes+=(-Itestbed -include cuda/program/stand_in.h)
  libraries+=(build/nccl/libcuda.so.1 "-Wl,-rpath,$PWD/build/nccl")
  export CUDA_ON_CPU_RUNTIME=$cuda/lib/libcudart.so.13 CUDA_ON_CPU_NCCL=$nccl/lib/libnccl.so.2
  export NCCL_TOPO_FILE=$PWD/testbed/cuda/topology.xml NCCL_P2P_DISABLE=1 NCCL_IB_DISABLE=1
  export NCCL_CUMEM_ENABLE=1 NCCL_CUMEM_HOST_ENABLE=0 CUDA_ON_CPU_REST=1
fi
"${compiler[@]}" "${includes[@]}" -c "$source" -o "$program.o"
"${CXX:-c++}" "$program.o" "${libraries[@]}" -pthread -ldl -o "$program"

folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$folder"' EXIT
export ID_FILE=$folder/id
for ((rank = 0; rank < WORLD_SIZE; ++rank)); do
  # NCCL lets ranks share a GPU only if it takes each for a host of its own.
  RANK=$rank NCCL_HOSTID=$rank GRADWIRE_NODE=$((rank / per_node)) "$program" "$ID_FILE" &
done
for ((rank = 0; rank < WORLD_SIZE; ++rank)); do wait -n; done
