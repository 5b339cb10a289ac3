# Python and the C++ libraries, for an account that cannot install the system's packages:
#   conda env create -f environment.yml && conda activate gradwire
name: gradwire
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.15
  - cli11
  - fmt
  - gmock
  - gtest
  - libzip
  - nlohmann_json
  - openssl
  - xxhash
  - zlib
  - zstd
