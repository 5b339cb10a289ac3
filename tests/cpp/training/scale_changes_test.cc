#include "training/scale_changes.h"

#include <gtest/gtest.h>

namespace gradwire::training {
namespace {

/// Ten steps have the first ratio and incoming norm, and ten the second. Returns the product of the
/// confirmed changes. With `is_clipped`, the applied norms of the later steps are equal.
double change_after(double ratio, double incoming, bool is_clipped = false, double announced = 0) {
  ScaleChanges changes;
  double product = 1;
  for (int step = 0; step < 20; ++step) {
    const bool is_late = step >= 10;
    changes.note_announced(is_late ? announced : 0);
    Clipping::Step seen;
    seen.applied = is_late && is_clipped ? 1 : 1 + 0.1 * step;
    seen.ratio = is_late ? ratio : 1;
    seen.is_exact = true;
    changes.note_step(seen, is_late ? incoming : 1);
    changes.agree(changes.is_confirmed() ? changes.found() : 0);
    if (const double factor = changes.take_agreed(); factor != 0) product *= factor;
  }
  return product;
}

TEST(ScaleChanges, FindsANewScaleOnce) {
  EXPECT_EQ(change_after(0.5, 2), 2);
  EXPECT_EQ(change_after(64, 1.0 / 60), 1.0 / 64);
}

TEST(ScaleChanges, TakesNoOtherEditForANewScale) {
  EXPECT_EQ(change_after(0.1, 1), 1) << "The loop has only begun to shrink its gradients.";
  EXPECT_EQ(change_after(0.25, 4, /*is_clipped=*/true), 1);
  EXPECT_EQ(change_after(0.25, 4, /*is_clipped=*/false, /*announced=*/4), 1);
  EXPECT_EQ(change_after(0.9, 1.1), 1);
}

}  // namespace
}  // namespace gradwire::training
