// Tables and numbers for people.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "files/io/text.h"
#include "library.h"

namespace gradwire::cli {

/// Prints to stdout; main() looks for errors at the end.
void print(const std::string& text);

/// Escapes the control characters that JSON allows in strings, but terminals obey.
std::string printable_json(const std::string& json);

/// A share such as 0.6604; "-" when `whole` is 0.
std::string fraction_text(double part, double whole);

/// "5.48 % of 1,234 elements changed".
std::string change_text(std::uint64_t changed, std::uint64_t elements);

/// Rows of cells, aligned in columns; the first row is the heading.
class TextTable {
 public:
  /// One letter a column: l or r.
  explicit TextTable(std::string alignment) : alignment_(std::move(alignment)) {}
  void add(std::vector<std::string> row) { rows_.push_back(std::move(row)); }
  std::string text() const;

 private:
  std::string alignment_;
  std::vector<std::vector<std::string>> rows_;
};

}  // namespace gradwire::cli
