/* With this library preloaded, a process lingers after exit() has destroyed its static objects, as
 * one with many libraries does. A thread that still uses such an object then has time to crash. */
#include <unistd.h>

__attribute__((destructor)) static void linger(void) { usleep(300000); }
