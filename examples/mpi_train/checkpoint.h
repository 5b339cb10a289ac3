// Checkpoints. Every rank writes its own file, because its residuals differ from the others'.
#pragma once

#include <filesystem>
#include <string>

#include "training.h"

struct Checkpoint {
  std::filesystem::path path;
  std::string settings;  ///< It describes the run, so that no other run resumes from the file.
  /// These two serve to convert the checkpoints of releases up to 0.16.0.
  std::string spec;
  float weight_decay = 0;
};

/// All ranks call this together, between steps. The dense run has no averager.
void save(const Checkpoint& checkpoint, const Progress& progress,
          const gradwire::mpi::GradientAverager* averager);

/// All ranks call this together. It does nothing if none of them has a file, and throws if a file
/// is damaged, is from another run, or is from another step than the others.
void resume(const Checkpoint& checkpoint, Progress& progress,
            gradwire::mpi::GradientAverager* averager);
