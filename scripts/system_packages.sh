# Installs the system's packages for scripts/setup.sh, as far as this account may. Callers use
# Debian's names throughout.

if command -v dpkg-query >/dev/null && command -v apt-get >/dev/null; then
  manager=apt-get
elif command -v rpm >/dev/null && command -v dnf >/dev/null; then
  manager=dnf
else
  manager=
fi

# These are the names in the RHEL 9 family. Several are in the repositories CRB and EPEL.
# Packages that are not listed are left to the user.
declare -A rpm_names=(
  [build-essential]='gcc-c++ libstdc++-static' [make]=make [cmake]=cmake [ninja-build]=ninja-build
  [libxxhash-dev]=xxhash-devel [libfmt-dev]=fmt-devel [nlohmann-json3-dev]=json-devel
  [libzstd-dev]=libzstd-devel [zlib1g-dev]=zlib-devel [libcli11-dev]=cli11-devel
  [libzip-dev]=libzip-devel [libgtest-dev]=gtest-devel [libgmock-dev]=gmock-devel
  [libbenchmark-dev]=google-benchmark-devel [libssl-dev]=openssl-devel [ccache]=ccache
  [iproute2]='iproute iproute-tc' [openssl]=openssl [pkgconf]=pkgconf-pkg-config
  [nftables]=nftables [bubblewrap]=bubblewrap [verilator]=verilator [yosys]=yosys
  [valgrind]=valgrind [zstd]=zstd
)

# It prints this system's name for each of these packages that is not installed.
missing_packages() {
  local package name
  for package in $(printf '%s\n' "$@" | sort -u); do
    if [ "$manager" = apt-get ]; then
      [ "$(dpkg-query --show --showformat='${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ||
        echo "$package"
    elif [ "$manager" = dnf ]; then
      for name in ${rpm_names[$package]:-}; do
        rpm --query --quiet --whatprovides "$name" || echo "$name"
      done
    fi
  done
}

# It prints the command with which an administrator installs these packages.
install_command() {
  case $manager in
    apt-get) echo "sudo apt-get install $*" ;;
    dnf) echo "sudo dnf install --setopt=strict=0 $*" ;;
  esac
}

is_root_without_password() {
  [ "$(id -u)" = 0 ] || sudo -n true 2>/dev/null
}

# It asks only in a terminal, and only an account that may use sudo, which reports all others.
ask_for_password() {
  [[ -t 0 && $(LC_ALL=C sudo -n -v 2>&1) = *password* ]] || return 1
  echo "setup: sudo is needed to install $*"
  echo "setup: press Ctrl-D to go on without it"
  sudo -v
}

as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# It installs what it can: a package that this release lacks does not hold back the others.
install_packages() {
  echo "setup: installing $*"
  if [ "$manager" = dnf ]; then
    as_root dnf install --assumeyes --quiet --setopt=strict=0 "$@" >/dev/null || true
    return 0
  fi
  local package install=(as_root env DEBIAN_FRONTEND=noninteractive
    apt-get install --yes -qq -o Dpkg::Use-Pty=0 --no-install-recommends)
  as_root apt-get update -qq || true
  if ! "${install[@]}" "$@" >/dev/null; then
    for package in "$@"; do "${install[@]}" "$package" &>/dev/null || true; done
  fi
}
