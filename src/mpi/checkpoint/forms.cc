#include "mpi/checkpoint/forms.h"

#include <algorithm>
#include <map>
#include <memory>

#include "base/fail.h"
#include "store/run_reader.h"

namespace gradwire::mpi {
namespace {

using TypeNumber = std::pair<std::int64_t, DType>;
/// These are the values of c10::ScalarType, which LibTorch's own files rely on too.
constexpr auto kTypeNumbers = std::to_array<TypeNumber>({
    {0, DType::u8},       {1, DType::i8},           {2, DType::i16},          {3, DType::i32},
    {4, DType::i64},      {5, DType::f16},          {6, DType::f32},          {7, DType::f64},
    {9, DType::c64},      {11, DType::boolean},     {15, DType::bf16},        {23, DType::f8_e5m2},
    {24, DType::f8_e4m3}, {25, DType::f8_e5m2fnuz}, {26, DType::f8_e4m3fnuz}, {27, DType::u16},
    {28, DType::u32},     {29, DType::u64},         {44, DType::f8_e8m0},     {45, DType::f4x2},
});
constexpr std::size_t kMostAxes = 32;
constexpr std::size_t kLeastPieceBytes = std::size_t{1} << 20U;

void add_bytes(ArchiveWriter& writer, const std::string& name, ByteSpan bytes) {
  const std::array<std::uint64_t, 1> shape{bytes.size()};
  writer.add(name, {.dtype = DType::u8, .shape = shape, .data = bytes});
}

/// Gives `sink` all but the archive's first bytes, and returns those.
Bytes encode_places(std::span<const detail::Place> places, const ByteSink& sink) {
  ArchiveWriter writer({.level = 0});
  std::map<std::string, std::size_t> numbers;
  const auto note = [&](const std::string& name) { numbers.emplace(name, numbers.size()); };
  Bytes piece;
  std::uint64_t drained = 0;
  for (const detail::Place& place : places) {
    const std::string form_name = place.name + std::string(kFormSuffix);
    if (!place.tied_to.empty()) {
      if (const auto form = numbers.find(place.tied_to + std::string(kFormSuffix));
          form != numbers.end()) {
        writer.add_alias(form_name, form->second);
        note(form_name);
      }
      writer.add_alias(place.name, numbers.at(place.tied_to));
    } else {
      const detail::HostValues host = place.open(detail::Purpose::save);
      if (const Form form = Form::parse(host.form); form.dtype) {
        writer.add(place.name, {.dtype = *form.dtype, .shape = form.shape, .data = host.values});
      } else {
        add_bytes(writer, form_name, host.form);
        note(form_name);
        add_bytes(writer, place.name, host.values);
      }
    }
    note(place.name);
    if (writer.size() - drained < kLeastPieceBytes) continue;
    writer.drain(piece);
    sink(piece);
    drained += piece.size();
    writer.drain(piece);  // This hands the buffer back, so that no second one grows.
  }
  Bytes front;
  writer.finish_drained(front, piece);
  sink(piece);
  return front;
}

}  // namespace

Form Form::parse(ByteSpan bytes) {
  ByteReader in(bytes);
  const auto read_shape = [&in] {
    std::vector<std::uint64_t> sizes;
    for (std::uint64_t axes = in.u64("axes"); axes > 0; --axes) sizes.push_back(in.u64("axis"));
    return sizes;
  };
  const bool is_dense = in.u64("layout") == 0;
  in.u64("coalesced");
  Form form;
  form.shape = read_shape();
  form.type = static_cast<std::int64_t>(in.u64("dtype"));
  const auto* const known = std::ranges::find(kTypeNumbers, form.type, &TypeNumber::first);
  if (is_dense && read_shape() == form.shape && known != kTypeNumbers.end() &&
      form.shape.size() <= kMostAxes)
    form.dtype = known->second;
  return form;
}

Bytes Form::of(DType dtype, std::span<const std::uint64_t> shape) {
  const auto type = std::ranges::find(kTypeNumbers, dtype, &TypeNumber::second)->first;
  Bytes bytes;
  ByteWriter out(bytes);
  out.u64(0);
  for (const std::int64_t number : {std::int64_t{0}, type}) {
    out.u64(static_cast<std::uint64_t>(number));
    out.u64(shape.size());
    out.bytes(bytes_of(shape));
  }
  return bytes;
}

detail::Place place_of_tensor(std::string name, DType dtype, std::span<const std::uint64_t> shape,
                              std::span<std::uint8_t> values) {
  const auto open = [values, form = std::make_shared<Bytes>(Form::of(dtype, shape))](auto) {
    return detail::HostValues{.form = *form, .values = values, .assign = [](auto, auto) {}};
  };
  const std::vector<std::int64_t> sizes(shape.begin(), shape.end());
  return {.name = std::move(name), .open = open, .shape = sizes, .dtype = dtype};
}

detail::Place place_for_saving(std::string name, ByteSpan bytes) {
  // NOLINTNEXTLINE(*-const-cast): saving only reads them
  const std::span values(const_cast<std::uint8_t*>(bytes.data()), bytes.size());
  return place_of_tensor(std::move(name), DType::u8, std::array{bytes.size()}, values);
}

detail::Place place_for_loading(std::string name, std::function<void(ByteSpan)> take) {
  const auto assign = [take = std::move(take)](ByteSpan /*form*/, ByteSpan bytes) { take(bytes); };
  const auto open = [=](auto) { return detail::HostValues{.assign = assign}; };
  return {.name = std::move(name), .open = open};
}

/// An archive begins with its size, and a mounted bucket takes only sequential writes. So the
/// tensors are coded twice, which at level 0 takes far less time than writing them.
std::uint64_t write_archive(std::span<const detail::Place> places, const ByteSink& sink) {
  const Bytes front = encode_places(places, [](ByteSpan /*piece*/) {});
  sink(front);
  RunningHash hash;
  const auto hash_and_write = [&](ByteSpan piece) {
    runs::hash_checksums(piece, hash);
    sink(piece);
  };
  if (encode_places(places, hash_and_write) != front)
    fail(ErrorKind::invalid_argument, "another thread has changed a tensor while it was saved");
  return hash.digest();
}

}  // namespace gradwire::mpi
