# Scripts source this in the repository's root before they call cmake, ctest or ninja. Where the
# system's are missing or too old, scripts/setup.sh has installed newer ones into .venv.
if [ -x .venv/bin/cmake ] || [ -x .venv/bin/ninja ]; then PATH=$PWD/.venv/bin:$PATH; fi

# Compilers spend much of their time on page faults and TLB misses, most of all in virtual machines.
# Tests do not use this, because it would change the memory that they measure.
with_huge_pages() { GLIBC_TUNABLES=glibc.malloc.hugetlb=1${GLIBC_TUNABLES:+:$GLIBC_TUNABLES} "$@"; }
