#include "formats/pickle.h"

#include <algorithm>
#include <ranges>
#include <unordered_map>
#include <utility>

namespace gradwire::cli {
namespace {

/// The stack machine that Python's pickletools module documents.
class PickleMachine {
 public:
  PickleMachine(Cursor& in, Parser parser)
      : in_(&in), parser_(parser), is_current_(parser == Parser::current) {
    if (!is_current_) return;
    for (const char* const name : {"None", "True", "False"}) push(Kind::constant, name);
    stack_.clear();
  }

  Pickle run() {
    for (std::size_t steps = 0;; ++steps) {
      check_size(steps);
      const std::uint64_t opcode = in_->integer(1);
      if (opcode == '.') return {.values = std::move(values_), .root = top(), .parser = parser_};
      step(opcode);
    }
  }

 private:
  using Kind = PickleValue::Kind;
  using Indices = std::vector<std::uint32_t>;

  /// Bounds the memory. An object takes about 150 bytes, and a tensor about 20 objects.
  void check_size(std::size_t steps) const {
    constexpr std::size_t kMaxValues = std::size_t{1} << 23U;
    if (!is_current_)
      in_->require(steps < kMaxValues && values_.size() < kMaxValues / 4, "too many objects");
    if (std::max({values_.size(), memo_.size(), marks_.size()}) < kMaxValues) return;
    fail(ErrorKind::limit,
         "the pickle has more than 8 million objects; save long lists of them as tensors");
  }

  void step(std::uint64_t opcode) {
    switch (opcode) {
      case 0x80:  // PROTO
        in_->take(1);
        break;
      case 0x95:  // FRAME
        in_->take(8);
        break;
      case '(':  // MARK
        marks_.push_back(stack_.size());
        break;
      case '0':  // POP
        pop(1);
        break;
      case '1':  // POP_MARK
        pop(since_mark());
        break;
      case 'N':  // NONE
        stack_.push_back(is_current_ ? 1 : 0);
        break;
      case 0x88:  // NEWTRUE
      case 0x89:  // NEWFALSE
        stack_.push_back(is_current_ ? static_cast<std::uint32_t>(opcode - 0x86) : 0);
        break;
      case 'G':  // BINFLOAT
        push_encoded(Kind::real, in_->take(8));
        break;
      case 'K':  // BININT1
        push_integer(1, false);
        break;
      case 'M':  // BININT2
        push_integer(2, false);
        break;
      case 'J':  // BININT
        push_integer(4, true);
        break;
      case 0x8a:  // LONG1
        push_integer(in_->integer(1), true);
        break;
      case 0x8b:  // LONG4
        push_integer(in_->integer(4), true);
        break;
      case 'U':   // SHORT_BINSTRING
      case 'C':   // SHORT_BINBYTES
      case 0x8c:  // SHORT_BINUNICODE
        push_string(1);
        break;
      case 'T':  // BINSTRING
      case 'B':  // BINBYTES
      case 'X':  // BINUNICODE
        push_string(4);
        break;
      case 0x8d:  // BINUNICODE8
      case 0x8e:  // BINBYTES8
      case 0x96:  // BYTEARRAY8
        push_string(8);
        break;
      case 'c':  // GLOBAL
        in_->line();
        push(Kind::global, in_->line());
        break;
      case 0x93:  // STACK_GLOBAL
        push(Kind::global, values_[pop(2)[1]].text);
        break;
      case ')':   // EMPTY_TUPLE
      case ']':   // EMPTY_LIST
      case '}':   // EMPTY_DICT
      case 0x8f:  // EMPTY_SET
        push(Kind::container);
        break;
      case 0x85:  // TUPLE1
      case 0x86:  // TUPLE2
      case 0x87:  // TUPLE3
        combine(Kind::container, &PickleValue::items, opcode - 0x84);
        break;
      case 't':   // TUPLE
      case 0x91:  // FROZENSET
        combine(Kind::container, &PickleValue::items, since_mark());
        break;
      case 'a':  // APPEND
        extend(&PickleValue::items, 1);
        break;
      case 'e':   // APPENDS
      case 0x90:  // ADDITEMS
        extend(&PickleValue::items, since_mark());
        break;
      case 's':  // SETITEM
        extend(&PickleValue::pairs, 2);
        break;
      case 'u':  // SETITEMS
        extend(&PickleValue::pairs, since_mark());
        break;
      case 'R':   // REDUCE
      case 0x81:  // NEWOBJ
        combine(Kind::call, &PickleValue::inputs, 2);
        if (is_current_) take_pairs(values_.back());
        break;
      case 0x92:  // NEWOBJ_EX
        combine(Kind::call, &PickleValue::inputs, 3);
        break;
      case 'b':  // BUILD
        extend(&PickleValue::inputs, 1);
        break;
      case 'Q':  // BINPERSID
        combine(Kind::persistent_id, &PickleValue::inputs, 1);
        break;
      case 'q':  // BINPUT
      case 'r':  // LONG_BINPUT
        memo_[in_->integer(opcode == 'q' ? 1 : 4)] = memoized();
        break;
      case 0x94:  // MEMOIZE
        memo_.emplace(memo_.size(), memoized());
        break;
      case 'h':  // BINGET
      case 'j':  // LONG_BINGET
        stack_.push_back(memo_[in_->integer(opcode == 'h' ? 1 : 4)]);
        break;
      default:
        in_->require(false, "unknown opcode");
    }
  }

  PickleValue& push(Kind kind, std::string_view text = {}) {
    stack_.push_back(static_cast<std::uint32_t>(values_.size()));
    PickleValue& value = values_.emplace_back();
    value.kind = kind;
    value.text = text;
    return value;
  }

  void push_string(std::size_t length_bytes) {
    push(Kind::string, as_text(in_->take(in_->integer(length_bytes))));
  }

  void push_integer(std::size_t width, bool is_signed) {
    const ByteSpan bytes = in_->take(width);
    if (width > 8) {
      stack_.push_back(0);
    } else if (is_signed && width > 0 && bytes.back() >= 128) {
      push_encoded(Kind::negative, bytes);
    } else {
      push(Kind::integer).number = Cursor(bytes, "pickle").integer(width);
    }
  }

  void push_encoded(Kind kind, ByteSpan bytes) {
    if (is_current_) {
      push(kind, as_text(bytes));
    } else {
      stack_.push_back(0);
    }
  }

  /// Python 2 pickles an OrderedDict as a call with a list of [key, value] lists.
  void take_pairs(PickleValue& call) {
    const Indices& arguments = values_[call.inputs[1]].items;
    const std::string_view callee = values_[call.inputs[0]].text;
    if ((callee != "OrderedDict" && callee != "dict") || arguments.size() != 1) return;
    Indices& list = values_[arguments.front()].items;
    const auto is_pair = [&](std::uint32_t item) { return values_[item].items.size() == 2; };
    for (const std::uint32_t item : std::exchange(list, {})) {
      if (!is_pair(item)) {
        list.push_back(item);
        continue;
      }
      call.pairs.insert(call.pairs.end(), values_[item].items.begin(), values_[item].items.end());
    }
  }

  /// Frees a batch of numbers that is too long for a shape, and has no tensor to be the key of.
  void forget_numbers(Indices& batch) {
    constexpr std::size_t kLongBatch = 64;
    const auto is_number = [&](std::uint32_t i) { return values_[i].kind < Kind::string; };
    if (batch.size() < kLongBatch || !std::ranges::all_of(batch, is_number)) return;
    for (std::uint32_t& index : std::views::reverse(batch)) {
      if (index != values_.size() - 1 || index <= last_shared_) continue;
      values_.pop_back();
      index = 0;
    }
  }

  std::uint32_t memoized() {
    last_shared_ = std::max(last_shared_, top());
    return top();
  }

  std::uint32_t top() const {
    in_->require(!stack_.empty(), "stack underflow");
    return stack_.back();
  }

  Indices pop(std::size_t count) {
    in_->require(count <= stack_.size(), "stack underflow");
    Indices popped(stack_.end() - static_cast<std::ptrdiff_t>(count), stack_.end());
    stack_.resize(stack_.size() - count);
    return popped;
  }

  /// Removes the last mark and counts the values above it.
  std::size_t since_mark() {
    in_->require(!marks_.empty() && marks_.back() <= stack_.size(), "missing mark");
    const std::size_t count = stack_.size() - marks_.back();
    marks_.pop_back();
    return count;
  }

  void combine(Kind kind, Indices PickleValue::* member, std::size_t count) {
    Indices popped = pop(count);
    push(kind).*member = std::move(popped);
  }

  void extend(Indices PickleValue::* member, std::size_t count) {
    Indices popped = pop(count);
    if (is_current_) forget_numbers(popped);
    Indices& target = values_[top()].*member;
    target.insert(target.end(), popped.begin(), popped.end());
  }

  Cursor* in_;
  Parser parser_;
  bool is_current_;
  /// The first stands for all of kind `other`, and the constants follow it.
  std::deque<PickleValue> values_ = {PickleValue()};
  std::uint32_t last_shared_ = 3;  ///< no later value is a constant or in the memo
  Indices stack_;
  std::vector<std::size_t> marks_;
  std::unordered_map<std::uint64_t, std::uint32_t> memo_;
};

}  // namespace

Pickle read_pickle(Cursor& in, Parser parser) { return PickleMachine(in, parser).run(); }

}  // namespace gradwire::cli
