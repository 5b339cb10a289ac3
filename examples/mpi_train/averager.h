// Averages gradients over all ranks: with MPI_Allreduce, losslessly, or by a lossy method.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <set>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include "gradwire/lossy.h"

/// What an exchange has cost, and what the optimizer has to know about its result.
struct ExchangeReport {
  std::uint64_t bytes_sent = 0;
  std::set<std::string> with_momentum;  ///< These parameters' means already include momentum.
  std::map<std::string, float> delays;  ///< These parameters' gradients arrive so many steps late.
};

/// All ranks throw this in the same step, and can go on with the next batch.
class FailedStep : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

class Averager {
 public:
  Averager() = default;
  Averager(const Averager&) = delete;
  Averager& operator=(const Averager&) = delete;
  Averager(Averager&&) = delete;
  Averager& operator=(Averager&&) = delete;
  virtual ~Averager() = default;

  /// Replaces this rank's gradient by the mean of all ranks, or throws FailedStep.
  virtual ExchangeReport average(std::span<float> gradient) = 0;
  /// Tells whether the ranks' weights have drifted apart, and are to be averaged after this step.
  virtual bool needs_resync() const { return false; }
  /// Returns what this rank keeps between steps.
  virtual std::vector<std::uint8_t> save() const { return {}; }
  /// Returns which ranks keep it, if that matters.
  virtual gradwire::LocalGroup group() const { return {}; }
  virtual void load(const gradwire::LocalGroup& /*group*/,
                    std::span<const std::uint8_t> /*saved*/) {}
};

std::unique_ptr<Averager> make_dense_averager();
std::unique_ptr<Averager> make_lossless_averager(const std::string& spec);
/// `momentum` is the optimizer's.
std::unique_ptr<Averager> make_lossy_averager(const std::string& spec, float momentum);
