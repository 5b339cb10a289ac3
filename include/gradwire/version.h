/* The version of these headers, for C and C++. gradwire_version() in gradwire/gradwire.h returns
 * that of the linked library. CMakeLists.txt reads the project's version from this file. */
#ifndef GRADWIRE_VERSION_H_
#define GRADWIRE_VERSION_H_

/* NOLINTBEGIN(*-macro-to-enum): programs test these with #if. */
#define GRADWIRE_VERSION_MAJOR 0
#define GRADWIRE_VERSION_MINOR 20
#define GRADWIRE_VERSION_PATCH 0
/* NOLINTEND(*-macro-to-enum) */

/* Version 1.2.3 has the number 10203 and the string "1.2.3". */
#define GRADWIRE_VERSION_NUMBER \
  (GRADWIRE_VERSION_MAJOR * 10000 + GRADWIRE_VERSION_MINOR * 100 + GRADWIRE_VERSION_PATCH)
#define GRADWIRE_VERSION_STRING \
  GRADWIRE_EXPAND_VERSION_(GRADWIRE_VERSION_MAJOR, GRADWIRE_VERSION_MINOR, GRADWIRE_VERSION_PATCH)

#define GRADWIRE_EXPAND_VERSION_(x, y, z) GRADWIRE_QUOTE_VERSION_(x, y, z)
#define GRADWIRE_QUOTE_VERSION_(x, y, z) #x "." #y "." #z

#endif /* GRADWIRE_VERSION_H_ */
