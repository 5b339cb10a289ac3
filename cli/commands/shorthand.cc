#include "commands/shorthand.h"

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <set>
#include <unistd.h>
#include <utility>

#include <fmt/format.h>
#include <sys/stat.h>

#include "base/near_names.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

[[noreturn]] void refuse_command(const std::string& word, const Vocabulary& vocabulary) {
  if (word == "doctor") {
    fail(ErrorKind::invalid_argument,
         "the doctor runs on every node, like a job: torchrun ... -m gradwire.doctor");
  }
  const auto distance = [&](const std::string& command) {
    return word.size() > 2 && command.starts_with(word) ? 0 : edit_distance(word, command);
  };
  const std::string& nearest = std::ranges::min_element(vocabulary, {}, [&](const auto& entry) {
                                 return distance(entry.first);
                               })->first;
  const std::string hint =
      distance(nearest) <= 2 ? fmt::format("; did you mean '{}'?", nearest) : "";
  fail(ErrorKind::invalid_argument,
       fmt::format("unknown command {}{} (gradwire --help lists them)", in_quotes(word), hint));
}

/// Whether the program stands between two others, as under `tar -I`.
bool is_filter() {
  struct stat input = {};
  return ::isatty(STDOUT_FILENO) == 0 && ::fstat(STDIN_FILENO, &input) == 0 &&
         !S_ISCHR(input.st_mode);
}

/// Options of zstd that tune what gradwire does not have, or ask for what it does anyway.
bool is_ignored(const std::string& option) {
  static const std::set<std::string> ignored = {
      "-v",          "--verbose",  "--ultra",         "--long",   "--adapt",
      "--rsyncable", "--progress", "--no-progress",   "--sparse", "--no-sparse",
      "-C",          "--check",    "--single-thread",
  };
  return ignored.contains(option.substr(0, option.find('=')));
}

bool is_option(const std::string& word) { return word.size() > 1 && word[0] == '-'; }

/// The arguments, sorted by their meaning.
class Call {
 public:
  Call(const std::vector<std::string>& arguments, const Vocabulary& vocabulary)
      : vocabulary_(&vocabulary) {
    bool are_options_over = false;
    for (const std::string& word : arguments) {
      if (std::exchange(needs_value_, false)) {
        options_.back().push_back(word);
      } else if (are_options_over || !is_option(word)) {
        operands_.push_back(word);
      } else if (word == "--") {
        are_options_over = true;
      } else if (word.starts_with("--")) {
        add_option(word);
      } else {
        add_letters(word);
      }
    }
  }

  std::vector<std::string> spelled_out() {
    const bool has_command = !operands_.empty() && vocabulary_->contains(operands_.front());
    if (has_command && !mode_.empty() && mode_ != operands_.front()) {
      fail(ErrorKind::invalid_argument,
           fmt::format("the options ask for {}, but the command is {}", mode_, operands_.front()));
    }
    std::vector<std::string> words;
    if (has_command) {
      words.push_back(operands_.front());
      operands_.erase(operands_.begin());
    } else {
      words.push_back(implied_command());
    }
    for (const std::vector<std::string>& option : options_) {
      // tar passes the same options when it extracts, and adds -d.
      const std::string name = option[0].substr(0, option[0].find('='));
      const bool is_for_compress =
          vocabulary_->at("compress").contains(name) && !vocabulary_->at(words[0]).contains(name);
      if (!has_command && is_for_compress && name != "-o" && name != "--output") continue;
      words.insert(words.end(), option.begin(), option.end());
    }
    if (std::ranges::any_of(operands_, is_option)) words.emplace_back("--");
    words.insert(words.end(), operands_.begin(), operands_.end());
    if (needs_value_) {
      fail(ErrorKind::invalid_argument, fmt::format("{} needs a value", options_.back().front()));
    }
    return words;
  }

 private:
  void add_option(const std::string& option) {
    static const std::map<std::string, std::string> modes = {
        {"-z", "compress"},
        {"--compress", "compress"},
        {"-d", "decompress"},
        {"--decompress", "decompress"},
        {"-t", "verify"},
        {"--test", "verify"},
        {"-l", "info"},
        {"--list", "info"},
        {"--uncompress", "decompress"},
    };
    if (const auto mode = modes.find(option); mode != modes.end()) {
      mode_ = mode->second;
    } else if (option == "-r" || option == "--recursive") {
      is_recursive_ = true;
    } else if (option == "--fast" || option.starts_with("--fast=") || option == "--best") {
      options_.push_back({option == "--best" ? "--level=3" : "--level=0"});
    } else if (!is_ignored(option)) {
      options_.push_back({option == "--no-check" ? "--no-checksum" : option});
      const auto command = operands_.empty() ? vocabulary_->end() : vocabulary_->find(operands_[0]);
      const auto takes = [&](const std::string& name) {
        const auto found = vocabulary_->at(name).find(option);
        return found != vocabulary_->at(name).end() && found->second;
      };
      needs_value_ = command != vocabulary_->end() ? takes(command->first)
                                                   : takes("compress") || takes("decompress");
    }
  }

  /// Such as -dc, -19 or -fT0.
  void add_letters(const std::string& word) {
    for (std::size_t at = 1; at < word.size();) {
      const std::size_t digits_end =
          std::min(word.find_first_not_of("0123456789", at), word.size());
      if (std::exchange(needs_value_, false)) {
        options_.back().push_back(word.substr(at));
        return;
      }
      if (digits_end > at) {  // zstd has more levels, and also takes its highest for one beyond it
        const auto level = std::strtoul(word.substr(at, digits_end - at).c_str(), nullptr, 10);
        add_option(fmt::format("--level={}", std::min(level, 3UL)));
        at = digits_end;
      } else {
        add_option({'-', word[at++]});
      }
    }
  }

  std::string implied_command() {
    if (operands_.empty()) {
      if (::isatty(STDIN_FILENO) != 0)
        fail(ErrorKind::invalid_argument, "no input given (gradwire --help shows the usage)");
      operands_.emplace_back("-");
    }
    if (!mode_.empty()) return mode_;
    const std::string& first = operands_.front();
    std::error_code error;
    const bool is_path = is_recursive_ || first == "-" ||
                         first.find_first_of("./") != std::string::npos ||
                         std::filesystem::is_regular_file(first, error);
    if (!is_path) refuse_command(first, *vocabulary_);
    return "compress";
  }

  const Vocabulary* vocabulary_;
  std::vector<std::vector<std::string>> options_;  ///< each with its value, if it has one
  std::vector<std::string> operands_;
  std::string mode_;
  bool needs_value_ = false;
  bool is_recursive_ = false;
};

}  // namespace

std::vector<std::string> expand_shorthand(std::vector<std::string> arguments,
                                          const Vocabulary& vocabulary) {
  if (arguments.empty() && !is_filter()) return arguments;
  const std::string first = arguments.empty() ? "" : arguments.front();
  if (first == "-h" || first == "--help" || first == "-V" || first == "--version") return arguments;
  if (first == "help") {
    if (arguments.size() == 1) return {"--help"};
    if (!vocabulary.contains(arguments[1])) refuse_command(arguments[1], vocabulary);
    return {arguments[1], "--help"};
  }
  return Call(arguments, vocabulary).spelled_out();
}

}  // namespace gradwire::cli
