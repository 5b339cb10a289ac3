// Reads the JSON header of a .safetensors file without trusting it.
#include <algorithm>
#include <iterator>
#include <unordered_set>
#include <utility>

#include <nlohmann/json.hpp>

#include "base/fail.h"
#include "gradwire/safetensors.h"

namespace gradwire::safetensors {
namespace {

using Json = nlohmann::json;

std::string in_quotes(std::string_view name) {
  constexpr std::size_t kMostBytes = 120;
  if (name.size() <= kMostBytes) return formatted("'{}'", name);
  return formatted("'{}...' ({} bytes)", name.substr(0, kMostBytes), name.size());
}

/// A character pointer that tells how far it has been moved, because the parser gives no positions.
struct CountingIterator {
  using iterator_category = std::input_iterator_tag;
  using value_type = char;
  using difference_type = std::ptrdiff_t;
  using pointer = const char*;
  using reference = const char&;

  const char* at;
  const char** furthest;

  reference operator*() const { return *at; }
  CountingIterator& operator++() {
    *furthest = ++at;
    return *this;
  }
  bool operator==(const CountingIterator& other) const { return at == other.at; }
  bool operator!=(const CountingIterator& other) const { return at != other.at; }
};

/// What the next value in the JSON belongs to.
enum class Place { top, entry, dtype, shape, offsets, metadata, metadata_value, ignored };

/// Takes the parser's events. `expected_` is the place of the next value, `open_` those of the
/// containers around it.
class HeaderReader : public nlohmann::json_sax<Json> {
 public:
  HeaderReader(const char* const* furthest, const char* text, bool is_lenient)
      : furthest_(furthest), text_(text), is_lenient_(is_lenient) {}

  Listing take() {
    // An empty tensor shares its begin with its neighbor; sorted by end too, it comes first.
    std::ranges::sort(entries_, {},
                      [](auto& entry) { return std::tie(entry.offsets, entry.place); });
    return {
        .tensors = std::move(entries_),
        .metadata = std::move(metadata_),
        .json_bytes = position() - kLengthBytes,
    };
  }

  bool null() override { return expected_ == Place::metadata || other_value("null"); }
  bool boolean(bool /*value*/) override { return other_value("a boolean"); }
  bool number_integer(number_integer_t value) override {
    return other_value(formatted("{}", value));
  }
  bool number_float(number_float_t /*value*/, const string_t& text) override {
    return other_value(text);
  }
  bool binary(binary_t& /*value*/) override { return other_value("binary"); }

  bool number_unsigned(number_unsigned_t value) override {
    if (is_inside(Place::shape)) {
      entries_.back().shape.push_back(value);
    } else if (is_inside(Place::offsets)) {
      entries_.back().offsets.push_back(value);
    } else {
      return other_value(formatted("{}", value));
    }
    return true;
  }

  bool string(string_t& value) override {
    if (expected_ == Place::dtype) {
      entries_.back().dtype = value;
    } else if (expected_ == Place::metadata_value) {
      metadata_[metadata_key_] = value;
    } else {
      return other_value("a string");
    }
    return true;
  }

  bool start_object(std::size_t /*count*/) override {
    if (is_skipped()) expected_ = Place::ignored;
    if (expected_ != Place::top && expected_ != Place::entry && expected_ != Place::metadata &&
        expected_ != Place::ignored) {
      return other_value("an object");
    }
    open_.push_back(expected_);
    return true;
  }

  bool start_array(std::size_t /*count*/) override {
    if (is_skipped()) expected_ = Place::ignored;
    const bool is_list = expected_ == Place::shape || expected_ == Place::offsets;
    const bool is_wanted = expected_ == Place::ignored || (is_list && !is_inside(expected_));
    if (!is_wanted) return other_value("an array");
    open_.push_back(expected_);
    return true;
  }

  bool key(string_t& name) override {
    switch (open_.back()) {
      case Place::top:
        begin_entry(name);
        break;
      case Place::entry:
        begin_field(name);
        break;
      case Place::metadata:
        metadata_key_ = name;
        if (metadata_.contains(name)) refuse("key " + in_quotes(name) + " appears twice");
        expected_ = Place::metadata_value;
        break;
      default:
        expected_ = Place::ignored;
    }
    return true;
  }

  bool end_object() override {
    if (open_.back() == Place::entry) check_entry();
    open_.pop_back();
    return true;
  }

  bool end_array() override {
    open_.pop_back();
    return true;
  }

  bool parse_error(std::size_t position, const std::string& /*token*/,
                   const Json::exception& error) override {
    // The exception's text begins with its own position, which counts from the JSON's start.
    const std::string text = error.what();
    const std::size_t reason = text.find("syntax error");
    fail(ErrorKind::corrupt, "safetensors header is not JSON, at byte {}: {}",
         kLengthBytes + (position == 0 ? 0 : position - 1),
         reason == std::string::npos ? text : text.substr(reason));
  }

 private:
  static constexpr const char* kFields[] = {"dtype", "shape", "data_offsets"};

  bool is_skipped() const { return is_lenient_ && expected_ == Place::metadata_value; }
  bool is_inside(Place place) const { return !open_.empty() && open_.back() == place; }

  std::uint64_t position() const {
    return kLengthBytes + static_cast<std::uint64_t>(*furthest_ - text_);
  }

  [[noreturn]] void refuse(const std::string& what) const {
    const bool is_in_entry =
        expected_ == Place::entry || (open_.size() > 1 && open_[1] == Place::entry);
    const std::string tensor =
        is_in_entry ? formatted("tensor {}: ", in_quotes(entries_.back().name)) : "";
    fail(ErrorKind::corrupt, "safetensors header, before byte {}: {}{}", position(), tensor, what);
  }

  void begin_entry(const std::string& name) {
    if (!names_.insert(name).second) refuse("tensor " + in_quotes(name) + " appears twice");
    expected_ = name == "__metadata__" ? Place::metadata : Place::entry;
    if (expected_ == Place::entry) {
      entries_.emplace_back().name = name;
      entries_.back().place = position();
    }
    seen_ = 0;
  }

  void begin_field(const std::string& name) {
    constexpr Place kPlaces[] = {Place::dtype, Place::shape, Place::offsets};
    expected_ = Place::ignored;
    for (unsigned i = 0; i < 3; ++i) {
      if (name != kFields[i]) continue;
      if ((seen_ >> i & 1U) != 0) refuse(formatted("{} appears twice", kFields[i]));
      seen_ |= 1U << i;
      expected_ = kPlaces[i];
    }
  }

  void check_entry() const {
    for (unsigned i = 0; i < 3; ++i) {
      if ((seen_ >> i & 1U) == 0) refuse(formatted("{} is missing", kFields[i]));
    }
    if (entries_.back().offsets.size() != 2) {
      refuse(formatted("data_offsets has {} numbers instead of 2", entries_.back().offsets.size()));
    }
  }

  /// A value of a type that its place does not take, unless nobody reads that place.
  bool other_value(const std::string& found) const {
    if (is_skipped()) return true;
    switch (expected_) {
      case Place::ignored:
        return true;
      case Place::top:
        refuse("expected an object, not " + found);
      case Place::entry:
        refuse("a tensor is an object, not " + found);
      case Place::dtype:
        refuse("dtype is a string, not " + found);
      case Place::shape:
        refuse("shape is a list of integers from 0 to 2^64 - 1, not " + found);
      case Place::offsets:
        refuse("data_offsets are two integers from 0 to 2^64 - 1, not " + found);
      case Place::metadata:
      case Place::metadata_value:
        refuse("__metadata__ maps strings to strings, not to " + found);
    }
    return false;
  }

  const char* const* furthest_;
  const char* text_;
  bool is_lenient_;
  Place expected_ = Place::top;
  std::vector<Place> open_;
  std::vector<ListedTensor> entries_;
  std::unordered_set<std::string> names_;
  Metadata metadata_;
  std::string metadata_key_;
  unsigned seen_ = 0;  ///< bit i: field i of the current entry
};

}  // namespace

Listing parse_header(std::string_view text, bool is_lenient) {
  const char* const first = std::to_address(text.begin());
  const char* furthest = first;
  HeaderReader reader(&furthest, first, is_lenient);
  Json::sax_parse(CountingIterator{.at = first, .furthest = &furthest},
                  CountingIterator{.at = first + text.size(), .furthest = &furthest}, &reader,
                  Json::input_format_t::json, !is_lenient);
  return reader.take();
}

}  // namespace gradwire::safetensors
