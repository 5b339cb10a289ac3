// gradwire info: what stands in files, and what was chosen in each stage.
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "commands/commands.h"
#include "commands/file_report.h"
#include "commands/options.h"
#include "io/checkpoints.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/paths.h"
#include "io/text.h"
#include "store/folder_store.h"
#include "store/version_list.h"

namespace gradwire::cli {
namespace {

using OrderedJson = nlohmann::ordered_json;

FileReport report_file(const InputFile& file, const InputBytes& input, ByteSpan bytes,
                       const DecompressOptions& options, const RawLayout& raw, bool with_values,
                       bool is_only_input) {
  if (raw.dtype && looks_like_frame(bytes) && is_only_input) {
    fail(ErrorKind::invalid_argument, "--dtype and --shape do not apply to a .gw file");
  }
  FileReport report = looks_like_frame(bytes)
                          ? report_frame(bytes, options, with_values, file.path)
                          : report_source(read_source(file, bytes, raw, Inflate::always),
                                          bytes.size(), with_values, file.path);
  input.check_unchanged();
  report.name = shown_input(file.path);
  return report;
}

// --- for people ----------------------------------------------------------------

std::string share_text(const std::optional<ValueReport>& values, double ValueReport::* member) {
  return values ? fmt::format("{:.4f}", (*values).*member) : "-";
}

std::string or_dash(const std::string& text) { return text.empty() ? "-" : text; }

std::string chunk_text(const TensorInfo& info) {
  std::string text = std::to_string(info.chunks);
  if (info.constant_chunks > 0) text += fmt::format(", {} constant", info.constant_chunks);
  if (info.stored_chunks > 0) text += fmt::format(", {} stored", info.stored_chunks);
  return text;
}

std::vector<std::string> row_of(const TensorReport& tensor, bool is_compressed) {
  const TensorInfo& info = tensor.info;
  std::vector<std::string> row = {printable(info.name),
                                  std::string(dtype_name(info.dtype)),
                                  shape_text(info.shape),
                                  with_separators(info.original_bytes),
                                  share_text(tensor.values, &ValueReport::zero_share),
                                  share_text(tensor.values, &ValueReport::order0_bound)};
  if (!is_compressed) return row;
  row.push_back(fraction_text(static_cast<double>(info.compressed_bytes),
                              static_cast<double>(info.original_bytes)));
  for (const std::string* stage : {&info.pipeline, &info.prediction, &info.signs, &info.zeros,
                                   &info.fractions, &info.tables}) {
    row.push_back(or_dash(*stage));
  }
  row.push_back(chunk_text(info));
  return row;
}

std::string tensors_text(const FileReport& report) {
  TextTable table(report.is_compressed ? "lllrrrrlllllll" : "lllrrr");
  std::vector<std::string> heading = {"tensor", "dtype", "shape", "bytes", "zeros", "H0"};
  if (report.is_compressed) {
    heading.insert(heading.end(), {"size", "pipeline", "prediction", "signs", "zeros by",
                                   "fractions", "tables", "chunks"});
  }
  table.add(heading);
  for (const TensorReport& tensor : report.tensors) {
    table.add(row_of(tensor, report.is_compressed));
  }
  const std::optional<ValueReport> mean = report.mean();
  std::vector<std::string> total = {fmt::format("total, {} tensors", report.tensors.size()),
                                    "",
                                    "",
                                    with_separators(report.original_bytes()),
                                    share_text(mean, &ValueReport::zero_share),
                                    share_text(mean, &ValueReport::order0_bound)};
  if (report.is_compressed) {
    total.push_back(fraction_text(static_cast<double>(report.file_bytes),
                                  static_cast<double>(report.original_bytes())));
  }
  table.add(total);
  return table.text();
}

/// One line of a table of deltas: what the tensor takes, and how much of it has changed.
std::vector<std::string> delta_row(const std::string& name, const std::string& dtype,
                                   const std::string& shape, std::uint64_t before,
                                   std::uint64_t after, const std::string& changed) {
  return {name,
          dtype,
          shape,
          with_separators(before),
          with_separators(after),
          fraction_text(static_cast<double>(after), static_cast<double>(before)),
          changed};
}

std::string deltas_text(const FileReport& report, const ChangeReport& changes) {
  TextTable table("lllrrrl");
  table.add({"tensor", "dtype", "shape", "bytes", "delta", "size", "changed"});
  for (const auto& [info, values, is_delta, is_in_file] : report.tensors) {
    table.add(delta_row(printable(info.name), std::string(dtype_name(info.dtype)),
                        shape_text(info.shape), info.original_bytes, info.compressed_bytes,
                        is_delta ? change_text(info.changed, info.elements) : "stored in full"));
  }
  table.add(delta_row(fmt::format("total, {} tensors", report.tensors.size()), "", "",
                      report.original_bytes(), report.file_bytes,
                      change_text(changes.changed, changes.elements)));
  return table.text();
}

std::string text_of(const FileReport& report) {
  const ChangeReport changes = report.changes();
  return fmt::format("{}: {} bytes, source {} with a header of {} bytes\n{}",
                     printable(report.name), with_separators(report.file_bytes),
                     source_kind_name(report.kind), with_separators(report.source_header_bytes),
                     changes.deltas > 0 ? deltas_text(report, changes) : tensors_text(report));
}

// --- for programs --------------------------------------------------------------

OrderedJson fraction_json(std::uint64_t part, std::uint64_t whole) {
  if (whole == 0) return nullptr;
  return static_cast<double>(part) / static_cast<double>(whole);
}

void add_values(OrderedJson& json, const std::optional<ValueReport>& values) {
  json["zero_share"] = values ? OrderedJson(values->zero_share) : OrderedJson();
  json["order0_bound"] = values ? OrderedJson(values->order0_bound) : OrderedJson();
}

OrderedJson json_of(const TensorReport& tensor, bool is_compressed) {
  const TensorInfo& info = tensor.info;
  OrderedJson json = {{"name", info.name},
                      {"dtype", dtype_name(info.dtype)},
                      {"shape", info.shape},
                      {"elements", info.elements},
                      {"original_bytes", info.original_bytes}};
  add_values(json, tensor.values);
  if (!is_compressed) return json;
  json["compressed_bytes"] = info.compressed_bytes;
  json["size_fraction"] = fraction_json(info.compressed_bytes, info.original_bytes);
  json["pipeline"] = info.pipeline;
  json["prediction"] = info.prediction;
  json["signs"] = info.signs;
  json["zeros"] = info.zeros;
  json["fractions"] = info.fractions;
  json["tables"] = info.tables;
  json["chunks"] = info.chunks;
  json["constant_chunks"] = info.constant_chunks;
  json["stored_chunks"] = info.stored_chunks;
  json["checksums"] = info.checksums;
  if (tensor.is_delta) json["changed"] = info.changed;
  return json;
}

OrderedJson json_of(const FileReport& report) {
  OrderedJson json = {{"file", report.name},
                      {"file_bytes", report.file_bytes},
                      {"source", source_kind_name(report.kind)},
                      {"source_header_bytes", report.source_header_bytes},
                      {"original_bytes", report.original_bytes()}};
  if (report.is_compressed) {
    json["size_fraction"] = fraction_json(report.file_bytes, report.original_bytes());
  }
  add_values(json, report.mean());
  if (const ChangeReport changes = report.changes(); changes.deltas > 0) {
    json["changed_share"] = fraction_json(changes.changed, changes.elements);
  }
  json["tensors"] = OrderedJson::array();
  for (const TensorReport& tensor : report.tensors) {
    json["tensors"].push_back(json_of(tensor, report.is_compressed));
  }
  return json;
}

OrderedJson json_of(const std::string& folder, const std::vector<ListedVersion>& versions) {
  OrderedJson list = OrderedJson::array();
  for (const ListedVersion& version : versions) {
    const auto or_null = [](const auto& x) { return x ? OrderedJson(*x) : OrderedJson(); };
    list.push_back({{"version", version.number},
                    {"original_bytes", version.tensor_bytes},
                    {"anchor_bytes", or_null(version.anchor_bytes)},
                    {"delta_bytes", or_null(version.delta_bytes)},
                    {"base", or_null(version.base)}});
  }
  return {{"store", folder}, {"versions", list}};
}

}  // namespace

int run_info(const InfoFlags& flags) {
  constexpr int kIndent = 1;
  const DecompressOptions options = decompress_options(flags.decode);
  OrderedJson stores = OrderedJson::array();
  std::vector<std::string> paths;
  int store_code = kExitOk;
  for (const std::string& path : flags.files) {
    const bool is_store = is_version_store(path);
    if (!is_store || flags.as_json) paths.push_back(path);
    if (!is_store) continue;
    const int code = guarded(path, [&] {
      const std::vector<ListedVersion> versions = list_versions(path);
      stores.push_back(json_of(path, versions));
      if (!flags.as_json) print(versions_text(path, versions));
    });
    if (store_code == kExitOk) store_code = code;
  }
  const InputSet inputs = find_inputs(paths, Select::archives);
  const RawLayout raw = raw_layout(flags.raw, inputs);
  OrderedJson files = OrderedJson::array();
  OrderedJson checkpoints = OrderedJson::array();
  const auto show_step = [&](const runs::Checkpoint& own) {
    const std::string folder = own.files.folder;
    checkpoints.push_back({{"folder", folder}, {"step", own.index.step}});
    if (!flags.as_json)
      print(fmt::format("{}: checkpoint of step {}\n", printable(folder), own.index.step));
  };
  const auto show = [&](const InputFile& file, const InputBytes& input) {
    for (const ByteSpan bytes : split_frames(input.bytes())) {
      const FileReport report =
          report_file(file, input, bytes, options, raw, !flags.headers_only, inputs.is_one_file);
      if (flags.as_json) {
        files.push_back(json_of(report));
      } else {
        print(text_of(report));
      }
    }
  };
  const int code = for_each_archive(inputs, show, show_step);
  if (flags.as_json) {
    OrderedJson json = {{"files", files}};
    if (!stores.empty()) json["stores"] = stores;
    if (!checkpoints.empty()) json["checkpoints"] = checkpoints;
    print(printable_json(json.dump(kIndent, ' ', false, OrderedJson::error_handler_t::replace)) +
          "\n");
  }
  return store_code != kExitOk ? store_code : code;
}

}  // namespace gradwire::cli
