// The command line of train_vgg.
#pragma once

#include <charconv>
#include <cstdint>
#include <filesystem>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>

inline constexpr std::string_view kUsage = R"(Usage: mpirun -n RANKS train_vgg [OPTIONS] [SPEC]

Trains VGG16 on Fashion-MNIST. SPEC names a method, such as hhuff or dgc (default: auto).

  --steps N          Train until step N (default: 300).
  --batch N          Take N images per rank and step (default: 32).
  --width N          Give the first layer N channels (default: 64).
  --checkpoint DIR   Resume from DIR if it has a checkpoint, and save there at the end.
  --nan-at N         Make rank 0's gradient NaN in step N, to see a step fail.
  --data DIR         Read the four files, gzipped or not, from DIR (default: Debian's copy).
)";

struct Arguments {
  std::string spec = "auto";
  std::int64_t steps = 300, batch = 32, width = 64, nan_at = 0;
  std::filesystem::path checkpoint, data = "/usr/share/datasets/fashion-mnist";
  bool wants_help = false;
};

/// `words` excludes the program's name.
inline Arguments parse_arguments(std::span<char* const> words) {
  Arguments arguments;
  bool has_spec = false;
  for (std::size_t i = 0; i < words.size(); ++i) {
    const std::string word = words[i];
    const auto value = [&]() -> std::string {
      if (++i == words.size()) throw std::invalid_argument(word + " needs a value");
      return words[i];
    };
    const auto number = [&] {
      const std::string text = value();
      const char* const end = text.data() + text.size();
      std::int64_t found = 0;
      if (std::from_chars(text.data(), end, found).ptr != end || found <= 0)
        throw std::invalid_argument(word + " needs a positive integer");
      return found;
    };
    if (word == "--help" || word == "-h")
      arguments.wants_help = true;
    else if (word == "--steps")
      arguments.steps = number();
    else if (word == "--batch")
      arguments.batch = number();
    else if (word == "--width")
      arguments.width = number();
    else if (word == "--nan-at")
      arguments.nan_at = number();
    else if (word == "--checkpoint")
      arguments.checkpoint = value();
    else if (word == "--data")
      arguments.data = value();
    else if (word.starts_with('-'))
      throw std::invalid_argument("unknown option " + word + "; see --help");
    else if (std::exchange(has_spec, true))
      throw std::invalid_argument("name only one spec");
    else
      arguments.spec = word;
  }
  return arguments;
}
