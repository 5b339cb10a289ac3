#include "io/move_marker.h"

#include <filesystem>
#include <unistd.h>

#include <fmt/format.h>

#include "files/io/output_file.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

std::string marker_path(const Move& move) {
  return std::filesystem::path(move.folder) / kMoveMarkerName;
}

std::string marker_text(const Move& move) {
  const std::filesystem::path output = move.output.empty() ? move.folder : move.output;
  return fmt::format(
      "gradwire {} --rm was moving this folder to {}; repeat it to finish\n",
      move.compresses ? "compress" : "decompress",
      (std::filesystem::weakly_canonical(std::filesystem::absolute(output)) / "").string());
}

}  // namespace

bool Move::has_begun() const {
  std::error_code error;
  return std::filesystem::is_regular_file(marker_path(*this), error) &&
         (output.empty() || std::filesystem::is_directory(output, error)) &&
         as_text(InputBytes(marker_path(*this)).bytes()) == marker_text(*this);
}

void Move::begin() const {
  if (has_begun() || ::access(folder.c_str(), W_OK) != 0) return;
  OutputFile marker({.path = marker_path(*this), .overwrite = true}, terminal());
  marker.write(as_bytes(marker_text(*this)));
  marker.commit();
}

void Move::end() const { ::unlink(marker_path(*this).c_str()); }

}  // namespace gradwire::cli
