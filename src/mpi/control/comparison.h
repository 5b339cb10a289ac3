// A transaction without data: the ranks check that they have the same settings.
#pragma once

#include <functional>

#include "base/hash.h"
#include "mpi/control/transaction.h"
#include "mpi/transport/reserve.h"

namespace gradwire::mpi {

class Comparison : public Transaction {
 public:
  /// `get_settings` runs at once. What it throws, all ranks throw. With `choice`, which must
  /// outlive it, the ranks also measure the link and take each other's samples.
  Comparison(std::string_view name, const std::function<std::string()>& get_settings,
             CodingChoice* choice = nullptr)
      : name_(name), choice_(choice) {
    try {
      settings_ = get_settings();
    } catch (...) {
      refusal_ = current_error();
    }
  }

  const std::string& settings() const noexcept { return settings_; }

 protected:
  Proposal propose() override {
    return {.signature = hash64(bytes_of(settings_), hash64(bytes_of(name_)))};
  }

 private:
  std::string_view name() const final { return name_; }
  CodingChoice* inspect() final {
    if (refusal_) throw Error(*refusal_);
    return choice_;
  }
  std::string describe() const final { return settings_ + "\n"; }

  std::string name_;
  std::string settings_;
  std::optional<Error> refusal_;
  CodingChoice* choice_;
};

}  // namespace gradwire::mpi
