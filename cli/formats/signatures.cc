#include "formats/signatures.h"

#include <algorithm>
#include <array>

#include "files/formats/cursor.h"
#include "formats/file_format.h"
#include "formats/text_detection.h"
#include "gradwire/error.h"

namespace gradwire::cli {
namespace {

using std::string_view_literals::operator""sv;

struct Signature {
  std::string_view description;
  std::string_view magic;
  std::size_t offset = 0;
};

/// Each has at least four bytes, because real values would match a shorter one now and then.
// NOLINTBEGIN(modernize-use-designated-initializers): The rows of a table need no field names.
constexpr auto kSignatures = std::to_array<Signature>({
    {"a GGUF file", "GGUF\1\0"sv},
    {"a GGUF file", "GGUF\2\0"sv},
    {"a GGUF file", "GGUF\3\0"sv},
    {"a GGUF file", "GGUF\0\0\0\3"sv},
    {"a GGML file", "lmgg"},
    {"a GGML file", "tjgg"},
    {"a TensorFlow Lite file", "\0TFL3"sv, 3},
    {"an ExecuTorch file", "\0ET12"sv, 3},
    {"a gradwire file", "GRDW"},
    {"a pickle", "cnumpy"},
    {"a pickle", "(dp0\n"},
    {"a pickle", "(lp0\n"},
    {"an HDF5 file", "\x89HDF\r\n"},
    {"an HDF5 file", "\x89HDF\r\n", 512},
    {"an HDF5 file", "\x89HDF\r\n", 1024},
    {"a MATLAB file", "MATLAB "},
    {"a NetCDF file", "CDF\1"},
    {"a NetCDF file", "CDF\2"},
    {"a NetCDF file", "CDF\5"},
    {"a Parquet file", "PAR1\x15"},
    {"an Arrow file", "ARROW1"},
    {"an SQLite file", "SQLite format"},
    {"a FITS file", "SIMPLE  ="},
    {"a NIfTI file", "n+1\0"sv, 344},
    {"a WAV file", "WAVEfmt ", 8},
    {"an image", "\x89PNG\r\n"},
    {"an image", "II*\0"sv},
    {"an image", "MM\0*\0"sv},
    {"an image", "JFIF\0"sv, 6},
    {"an image", "Exif\0"sv, 6},
    {"a tar archive", "ustar", 257},
    {"a 7z archive", "7z\xbc\xaf\x27\x1c"},
    {"a RAR archive", "Rar!\x1a\7"},
    {"a zstd file", "\x28\xb5\x2f\xfd"},
    {"an xz file", "\3757zXZ"},
    {"a bzip2 file", "1AY&SY", 4},
    {"an LZ4 file", "\4\"M\x18"},
});
// NOLINTEND(modernize-use-designated-initializers)

bool holds_text(ByteSpan bytes, std::size_t within, std::string_view text) {
  return as_text(bytes).substr(0, within).find(text) != std::string_view::npos;
}

/// The magic number is short, so the flags and the operating system must be valid too.
bool is_gzip_file(ByteSpan bytes) {
  return bytes.size() >= 18 && as_text(bytes).starts_with("\x1f\x8b\x08") && bytes[3] < 32 &&
         bytes[8] <= 4 && (bytes[9] <= 19 || bytes[9] == 255);
}

/// Looks at the protocol and the first and last opcodes, because joblib puts raw arrays in between.
bool is_binary_pickle(ByteSpan bytes) {
  if (bytes.size() < 16 || bytes[0] != 0x80 || bytes[1] < 2 || bytes[1] > 5 || bytes.back() != '.')
    return false;
  if (bytes[2] == 0x95) return Cursor(bytes.subspan(3), "pickle").integer(8) < bytes.size();
  // The first object enters the memo, unless it is one long string of bytes.
  return holds_text(bytes, 256, "q\0"sv) ||
         (bytes[2] == 'B' && Cursor(bytes.subspan(3), "pickle").integer(4) < bytes.size());
}

/// ONNX, SavedModel and Core ML files have no magic number. They start with a small version number
/// in field 1, and their other fields follow in order, up to the very last byte.
bool is_protobuf_model(ByteSpan bytes) {
  if (bytes.size() < 64 || bytes[0] != 8 || bytes[1] == 0 || bytes[1] >= 32) return false;
  Cursor in(bytes.subspan(2), "protobuf");
  std::uint64_t previous = 8;
  std::uint64_t longest = 0;
  try {
    while (!in.rest().empty()) {
      const std::uint64_t tag = in.varint();
      const bool has_length = tag % 8 == 2;
      if (has_length ? tag < previous : tag % 8 != 0 || tag <= previous) return false;
      const std::uint64_t value = in.varint();
      if (has_length) longest = std::max<std::uint64_t>(longest, in.take(value).size());
      previous = tag;
    }
  } catch (const Error&) {
    return false;
  }
  return longest >= bytes.size() / 8;  // The graph is a large part of the file.
}

std::string_view describe_unparsed(ByteSpan bytes, DType dtype) {
  for (const auto& [description, magic, offset] : kSignatures) {
    if (offset < bytes.size() && as_text(bytes).substr(offset).starts_with(magic))
      return description;
  }
  if (is_gzip_file(bytes)) return "a gzip file";
  if (is_binary_pickle(bytes)) return "a pickle";
  if (is_protobuf_model(bytes)) return "an ONNX or other protobuf file";
  if (is_text_file(bytes, dtype)) return "text";
  // Many formats spell out their dtype, as Flax's MessagePack files do.
  const bool names_dtype = holds_text(bytes, 4096, "float32") || holds_text(bytes, 4096, "float16");
  return names_dtype || has_text_header(bytes, dtype) ? "a file with a header" : "";
}

}  // namespace

std::optional<RecognizedFile> recognize_file(ByteSpan bytes, DType dtype) {
  FileFormat format = format_by_content(bytes);
  // Sparse values can start like a .safetensors file.
  if (format == FileFormat::safetensors &&
      !holds_text(bytes.subspan(8), Cursor(bytes, "safetensors").integer(8), "\"data_offsets\""))
    format = FileFormat::unknown;
  if (format == FileFormat::torch && bytes[0] == 'P' && !holds_text(bytes, 4096, "data.pkl"))
    return RecognizedFile{.description = "a zip archive"};
  if (format != FileFormat::unknown)
    return RecognizedFile{.description = format_text(format), .is_parsed = true};
  const std::string_view description = describe_unparsed(bytes, dtype);
  if (description.empty()) return std::nullopt;
  return RecognizedFile{.description = description};
}

std::string dtype_advice(ByteSpan bytes, const char* advice) {
  // GGUF aligns its tensors, unlike pickles and most other formats.
  return as_text(bytes).starts_with("GGUF") || !recognize_file(bytes, DType::f32) ? advice : "";
}

}  // namespace gradwire::cli
