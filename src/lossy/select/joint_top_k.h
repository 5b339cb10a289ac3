// Top-k over a tensor whose slices lie on different ranks. The ranks find how many of the whole
// tensor's selected elements each slice has, and each then takes that many of its own largest.
//
// They exchange only histograms, in a fixed number of rounds. The first gives a bound from the
// maxima of lines, so that few values are candidates. The others find the k-th largest candidate
// digit by digit, and beside it the threshold of DGC's sample.
#pragma once

#include <array>

#include "lossy/select/parts.h"

namespace gradwire::lossy {

class JointTopK {
 public:
  static constexpr std::size_t kRounds = 4;
  static constexpr std::size_t kBins = 2048;

  struct Histogram {
    std::array<std::uint32_t, kBins> bins{};
  };
  /// What a rank tells the others in one round.
  struct Message {
    Histogram values, sample;
    std::array<std::uint32_t, kMostLowerings + 1> reaching{};  ///< the sample's thresholds
  };

  /// `values` are the elements from `first` on of a tensor of `total`, and must outlive this.
  /// `options` are those for the whole tensor, but have the slice's `line_maxima`.
  JointTopK(std::span<const float> values, std::size_t first, std::size_t total,
            const SelectOptions& options);

  Message message() const;
  /// Ends a round with the messages of all slices, in their order. This one is number `own`.
  void take(std::span<const Message> messages, std::size_t own, SelectScratch& scratch);
  /// Returns the selected elements of this slice, apart from zeros, once after the last round.
  Indices take_selection(SelectScratch& scratch);

 private:
  /// Narrows magnitudes down to the one of some rank among those of all slices.
  struct Search {
    Words words;             ///< this slice's that still share `prefix`
    std::uint64_t rank = 0;  ///< among all that share it
    std::uint32_t prefix = 0;
    std::size_t digit = 0;
    std::size_t above = 0;  ///< this slice's that are larger
  };
  static Histogram histogram_of(const Search& search);
  /// Returns the bin that has the rank, which is the lowest if there are too few magnitudes.
  static std::size_t narrow(Search& search, std::span<const Message> messages,
                            Histogram Message::* histogram);
  void finish(std::span<const Message> messages, std::size_t own);

  std::span<const float> values_;
  SelectOptions options_;
  bool is_sampled_ = false;
  std::size_t round_ = 0;
  std::size_t count_ = 0;
  Search largest_, sample_;
  Indices indices_;   ///< of the candidates
  Words candidates_;  ///< their magnitudes
};

}  // namespace gradwire::lossy
