// A transaction without data: the ranks check that they have the same settings.
#pragma once

#include <functional>

#include "base/hash.h"
#include "mpi/control/transaction.h"
#include "mpi/transport/reserve.h"

namespace gradwire::mpi {

class Comparison : public Transaction {
 public:
  /// `get_settings` runs at once. What it throws, all ranks throw.
  Comparison(std::string_view name, const std::function<std::string()>& get_settings)
      : name_(name) {
    try {
      settings_ = get_settings();
    } catch (...) {
      refusal_ = current_error();
    }
  }

  const std::string& settings() const noexcept { return settings_; }

 protected:
  Proposal propose() override {
    if (refusal_) throw Error(*refusal_);
    return {.signature = hash64(bytes_of(settings_), hash64(bytes_of(name_)))};
  }

 private:
  std::string_view name() const final { return name_; }
  std::string describe() const final { return settings_ + "\n"; }

  std::string name_;
  std::string settings_;
  std::optional<Error> refusal_;
};

}  // namespace gradwire::mpi
