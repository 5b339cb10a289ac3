// Step 4 of the paper: K-means over probability vectors builds the fixed tables of H.Huff.
//
// Each piece of a training tensor gives one vector, the probabilities of its 16 symbols. K-means
// then alternates between two moves:
//
// 1. Each vector joins the cluster whose Huffman code takes the fewest bits for it. That is the
//    distance by which H.Huff later selects a table.
// 2. Each cluster gets the Huffman code of its vectors' mean. For (0.5, 0.3, 0.2) and
//    (0.7, 0.1, 0.2), the mean is (0.6, 0.2, 0.2) and the code lengths are (1, 2, 2).
//
// It starts with one cluster, and adds one at a time, around the vector that is served worst.
// All of it is integer arithmetic. The library only uses the result, fixed_tables.inc, and
// tests/cpp/lossless/k_means_test.cc repeats the training on the files in tests/data.
#pragma once

#include <vector>

#include "gradwire/compress.h"
#include "lossless/hybrid_huffman/block.h"

namespace gradwire::lossless::hybrid_huffman {

/// Returns kFixedTables tables for tensors of f32, bf16 or f16, or none if they have too few
/// values.
std::vector<CodeLengths> train_tables(std::span<const TensorView> tensors);

}  // namespace gradwire::lossless::hybrid_huffman
