#include "io/text.h"

#include <algorithm>
#include <cstdio>

#include <fmt/format.h>

#include "files/io/errors.h"
#include "io/progress.h"

namespace gradwire::cli {
namespace {

/// Characters, not bytes, of UTF-8 text.
std::size_t width_of(const std::string& text) {
  return static_cast<std::size_t>(std::count_if(text.begin(), text.end(), [](char c) {
    return (static_cast<unsigned char>(c) & 0xc0U) != 0x80U;
  }));
}

}  // namespace

void print(const std::string& text) { write_lines(stdout, text); }

std::string printable_json(const std::string& json) {
  std::string out;
  for (std::size_t at = 0; at < json.size(); ++at) {
    if (json[at] != '\xc2') {
      out += json[at];
    } else {
      out += printable(json.substr(at++, 2));
    }
  }
  return out;
}

std::string fraction_text(double part, double whole) {
  return whole > 0 ? fmt::format("{:.4f}", part / whole) : "-";
}

std::string change_text(std::uint64_t changed, std::uint64_t elements) {
  constexpr double kPercent = 100;
  if (elements == 0) return "no elements";
  const double share = static_cast<double>(changed) / static_cast<double>(elements);
  return fmt::format("{:.4g} % of {} elements changed", kPercent * share,
                     with_separators(elements));
}

std::string TextTable::text() const {
  std::vector<std::size_t> widths(alignment_.size(), 0);
  for (const auto& row : rows_) {
    for (std::size_t i = 0; i < row.size(); ++i) widths[i] = std::max(widths[i], width_of(row[i]));
  }
  std::string out;
  for (const auto& row : rows_) {
    std::string line;
    for (std::size_t i = 0; i < row.size(); ++i) {
      const std::string blanks(widths[i] - width_of(row[i]), ' ');
      if (i > 0) line += "  ";
      line += alignment_[i] == 'r' ? blanks + row[i] : row[i] + blanks;
    }
    line.erase(line.find_last_not_of(' ') + 1);
    out += line + "\n";
  }
  return out;
}

}  // namespace gradwire::cli
