// What a compiler cannot know of the next `for` loop.
// In: a loop whose bounds are constants; or one whose steps do not need each other's results.
// Out: the same loop, unrolled, so that its arrays of one entry a lane become registers; or made of
// vectors, even where it may write what it reads.
// GRADWIRE_NO_UNROLL keeps a short loop whole, since GCC would unroll it before vectorizing it.
// Assumes: nothing; elsewhere it is no more than slower.
#pragma once

#if defined(__clang__)
#define GRADWIRE_UNROLL _Pragma("clang loop unroll(full)")
#define GRADWIRE_NO_UNROLL _Pragma("clang loop unroll(disable)")
#define GRADWIRE_INDEPENDENT _Pragma("clang loop vectorize(assume_safety)")
#elif defined(__GNUC__)
#define GRADWIRE_UNROLL _Pragma("GCC unroll 32")
#define GRADWIRE_NO_UNROLL _Pragma("GCC unroll 1")
#define GRADWIRE_INDEPENDENT _Pragma("GCC ivdep")
#else
#define GRADWIRE_UNROLL
#define GRADWIRE_NO_UNROLL
#define GRADWIRE_INDEPENDENT
#endif
