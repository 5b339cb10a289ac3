#include "formats/torch.h"

#include <algorithm>
#include <array>
#include <utility>

#include "files/formats/deflate.h"
#include "formats/pickle_paths.h"
#include "formats/torch_storage.h"

namespace gradwire::cli {
namespace {

using TorchStorages = std::map<std::string_view, TorchStorage>;

/// Takes "FloatStorage" or "float8_e5m2".
std::optional<DType> torch_dtype(std::string_view name) {
  if (name == "ByteStorage" || name == "UntypedStorage") return DType::u8;
  if (name == "CharStorage") return DType::i8;
  for (const std::string_view prefix : {"Complex", "Q"}) {
    if (name.starts_with(prefix)) name.remove_prefix(prefix.size());
  }
  name = name.substr(0, kMaxKeyBytes);
  try {
    return parse_dtype(fmt::format("torch.{}", name.substr(0, name.find("Storage"))));
  } catch (const Error&) {
    return std::nullopt;
  }
}

/// Sets the strides unless they are row-major, and returns the elements from the first to the last.
std::uint64_t set_strides(const Dimensions& strides, SourceTensor& tensor) {
  constexpr std::uint64_t kTooMany = std::uint64_t{1} << 59U;
  if (std::ranges::count(tensor.shape, 0) > 0) return 0;
  std::vector<std::pair<std::uint64_t, std::uint64_t>> axes;  // stride and size, innermost first
  for (std::size_t i = strides.size(); i-- > 0;) {
    if (tensor.shape[i] != 1) axes.emplace_back(strides[i], tensor.shape[i]);
  }
  const bool is_ordered = std::ranges::is_sorted(axes);
  std::ranges::sort(axes);
  std::uint64_t extent = 1;
  for (const auto& [stride, size] : axes) {
    if (stride != extent) tensor.role = SourceTensor::Role::copy;
    const std::array factors = {stride, size - 1};
    extent = std::min(extent + checked_product(factors, 1).value_or(kTooMany), kTooMany);
  }
  if (!is_ordered || tensor.role == SourceTensor::Role::copy) tensor.strides = strides;
  return extent;
}

/// Collects the storages that a pickle refers to, and the tensors in them.
class StorageFinder {
 public:
  StorageFinder(Pickle pickle, Contents& contents)
      : pickle_(std::move(pickle)), unread_(&contents.unread), notes_(&contents.notes) {}

  TorchStorages find() {
    for (const PickleValue& value : pickle_.values) storage_of(value);
    // Every torch._utils._rebuild_*tensor* function takes (storage, offset, shape, strides, ...).
    const auto is_tensor = [&](const PickleValue& value) {
      return value.items.size() >= 4 && storage_of(at(value.items[0])) != nullptr &&
             at(value.items[2]).kind == Kind::container;
    };
    const auto add = [&](const PickleValue& value, const std::string& path) {
      add_tensor(value.items, path.empty() ? std::string(kSingleName) : path);
    };
    if (!visit_paths(pickle_, is_tensor, add))
      unread_->emplace_back(ErrorKind::limit, "tied tensors have too many names to list them all");
    note_numpy_arrays();
    return std::move(storages_);
  }

 private:
  using Kind = PickleValue::Kind;
  using Indices = std::vector<std::uint32_t>;

  const PickleValue& at(std::uint32_t index) const { return pickle_.values[index]; }

  /// Their elements are encoded within the pickle, where they cannot be coded as a tensor.
  void note_numpy_arrays() {
    const auto is_array = [&](const PickleValue& value) {
      if (value.kind != Kind::call) return false;
      const std::string_view callee = at(value.inputs[0]).text;
      const Indices& arguments = at(value.inputs[1]).items;
      return callee == "_frombuffer" ||
             (callee == "_reconstruct" && !arguments.empty() && at(arguments[0]).text == "ndarray");
    };
    if (std::ranges::none_of(pickle_.values, is_array)) return;
    visit_paths(pickle_, is_array, [&](const PickleValue& /*array*/, const std::string& path) {
      notes_->push_back(
          fmt::format("{} is a pickled NumPy array, which is kept but not listed as a tensor",
                      in_quotes(path)));
    });
  }

  /// The persistent id of a storage is ("storage", type, key, device, size).
  TorchStorage* storage_of(const PickleValue& value) {
    if (value.kind != Kind::persistent_id) return nullptr;
    const Indices& id = at(value.inputs.front()).items;
    if (id.size() < 5 || at(id[0]).text != "storage") return nullptr;
    const auto [found, is_new] = storages_.try_emplace(at(id[2]).text.substr(0, kMaxKeyBytes));
    if (is_new) {
      found->second.dtype = torch_dtype(at(id[1]).text).value_or(DType::u8);
      found->second.is_complex = at(id[1]).text.starts_with("Complex");
    }
    return &found->second;
  }

  Dimensions numbers(const Indices& indices) const {
    Dimensions values;
    for (const std::uint32_t index : indices) values.push_back(at(index).number);
    return values;
  }

  /// The last argument may be a dict of operations that PyTorch applies when the tensor is used.
  bool has_lazy_operation(const Indices& arguments) const {
    const Indices& pairs = at(arguments.back()).pairs;
    return !pairs.empty() && (at(pairs[0]).text == "conj" || at(pairs[0]).text == "neg");
  }

  void note(const std::string& name, std::string_view problem) {
    unread_->emplace_back(ErrorKind::limit, fmt::format("tensor {} {}", in_quotes(name), problem));
  }

  /// Version 3 of the function has the dtype as its seventh argument.
  void add_tensor(const Indices& arguments, const std::string& name) {
    TorchStorage& storage = *storage_of(at(arguments[0]));
    const bool has_dtype = arguments.size() > 6 && at(arguments[6]).kind == Kind::global;
    const std::optional<DType> dtype =
        has_dtype ? torch_dtype(at(arguments[6]).text) : storage.dtype;
    const std::size_t rank = at(arguments[2]).items.size();
    if (!dtype || rank >= kMostDimensions || at(arguments[3]).items.size() != rank) {
      note(name, dtype ? "is not listed: it has too many dimensions, or invalid strides"
                       : "is not listed: its dtype is unknown");
      return;
    }
    if (has_lazy_operation(arguments))
      note(name, "is listed without its lazy conjugation or negation");
    TorchView view{
        .tensor =
            {
                .name = name,
                .dtype = *dtype,
                .shape = numbers(at(arguments[2]).items),
                .data = {},
            },
    };
    SourceTensor& tensor = view.tensor;
    Dimensions strides = numbers(at(arguments[3]).items);
    const std::uint64_t parts = storage.is_complex ? 2 : 1;
    if (storage.is_complex) {
      tensor.name += kComplexSuffix;
      tensor.shape.push_back(parts);
      for (std::uint64_t& stride : strides) stride *= parts;
      strides.push_back(1);
    }
    const std::size_t width = element_size(*dtype);
    if (!checked_product(tensor.shape, width)) {
      note(name, "is too large to exist");
      return;
    }
    view.bytes = set_strides(strides, tensor) * width;
    if (!tensor.strides.empty()) tensor.legacy_suffix = rank == 2 ? ".T" : ".permuted";
    const std::array start = {at(arguments[1]).number, parts};
    view.offset = view.bytes == 0 ? 0 : checked_product(start, width).value_or(INT64_MAX);
    storage.views.push_back(std::move(view));
  }

  Pickle pickle_;
  std::vector<Error>* unread_;
  std::vector<std::string>* notes_;
  TorchStorages storages_;
};

/// The content of a member other than a storage, in `buffer` if it has to be inflated.
ByteSpan content_of(const ZipMember& member, Bytes& buffer) {
  constexpr std::uint64_t kMostBytes = std::uint64_t{256} << 20U;
  if (member.coding == ZipMember::Coding::stored) return member.data;
  if (member.size > kMostBytes) fail(ErrorKind::limit, "it inflates to more than 256 MiB");
  buffer.resize(member.size);
  inflate_into(member.data, buffer, {});
  return buffer;
}

void note_missing(std::string_view key, const TorchStorage& storage, Contents& contents) {
  const std::string name =
      storage.views.empty() ? std::string(key) : storage.views.front().tensor.name;
  contents.unread.emplace_back(
      ErrorKind::corrupt,
      fmt::format("the storage of {} is missing or compressed", in_quotes(name)));
}

}  // namespace

Contents torch_contents(const ZipMembers& members, const std::string& folder, Parser parser) {
  Bytes inflated;
  Cursor in(content_of(members.at(folder + "data.pkl"), inflated), "pickle");
  Contents contents;
  for (auto& [key, storage] : StorageFinder(read_pickle(in, parser), contents).find()) {
    const auto member = members.find(fmt::format("{}data/{}", folder, key));
    if (member == members.end()) {
      note_missing(key, storage, contents);
    } else {
      split_storage(key, std::move(storage), member->second, parser, contents);
    }
  }
  const auto order = members.find(folder + "byteorder");
  const bool is_big_endian =
      order != members.end() && as_text(content_of(order->second, inflated)) == "big";
  for (SourceTensor& tensor : contents.tensors) tensor.is_big_endian = is_big_endian;
  return contents;
}

bool looks_like_legacy_torch(ByteSpan bytes) {
  constexpr std::string_view kPickledMagic = "\x8a\x0a\x6c\xfc\x9c\x46\xf9\x20\x6a\xa8\x50\x19";
  return as_text(bytes).substr(0, 32).find(kPickledMagic) != std::string_view::npos;
}

// Five pickles (magic number, version, system, the object, the storage keys), then each storage as
// its element count and its data.
Contents legacy_torch_contents(ByteSpan bytes, Parser parser) {
  Cursor in(bytes, "torch.save file");
  for (int i = 0; i < 3; ++i) read_pickle(in);
  Contents contents;
  TorchStorages storages = StorageFinder(read_pickle(in, parser), contents).find();
  const Pickle keys = read_pickle(in);
  for (const std::uint32_t item : keys.values[keys.root].items) {
    const std::string_view key = keys.values[item].text.substr(0, kMaxKeyBytes);
    TorchStorage storage = std::move(storages[key]);
    storages.erase(key);
    const std::array<std::uint64_t, 2> count = {in.integer(8), storage.is_complex ? 2U : 1U};
    const ByteSpan data =
        in.take(checked_product(count, element_size(storage.dtype)).value_or(UINT64_MAX));
    const ZipMember member{.name = {}, .data = data, .coding = ZipMember::Coding::stored};
    split_storage(key, std::move(storage), member, parser, contents);
    release_pages(data);
  }
  for (const auto& [key, storage] : storages) note_missing(key, storage, contents);
  return contents;
}

}  // namespace gradwire::cli
