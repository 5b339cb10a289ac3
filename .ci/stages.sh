# Runs, skips and reports the stages that .ci/run defines.

shopt -s extglob
logs=build/ci
names=()
declare -A needs commands pathspecs binaries ignores_python tiers chosen running

# stage TIER NAME NEEDED COMMAND defines a stage, which runs only if the stage NEEDED has passed.
# TIER is that of its first tests.
stage() {
  names+=("$2")
  tiers[$2]=$1 needs[$2]=$3 commands[$2]=$4
}

# inputs NAME PATHSPEC... lets a stage be skipped while these files and the installed packages are
# those with which it has last passed. A further call adds files, even if an earlier one excludes them.
inputs() { pathspecs[$1]+=${*:2}$'\n'; }

# cpp_inputs does the same for a stage that needs no Python package, and may run while .venv changes.
cpp_inputs() {
  inputs "$@"
  ignores_python[$1]=1
}

# loads NAME PATTERN... adds built files to the inputs. The stage that NAME needs must build them.
loads() { binaries[$1]+=" ${*:2}"; }

# It lists the files that match any line of pathspecs, including those that Git does not track yet.
list_files() {
  local specs
  while read -ra specs; do
    [ "${#specs[@]}" = 0 ] || git ls-files -z --cached --others --exclude-standard -- "${specs[@]}"
  done <<<"$1" | LC_ALL=C sort -zu
}

# It fails for a stage without inputs, for a missing file, outside a Git checkout, and on systems other
# than Debian.
hash_of_inputs() {
  local files
  mapfile -d '' files < <(list_files "${pathspecs[$1]:-}")
  [ "${#files[@]}" -gt 0 ] || return
  files+=(${binaries[$1]:-}) # The patterns expand here, after the build.
  {
    echo "${CC:-} ${CXX:-} ${CXXFLAGS:-} $UID"
    [ -n "${ignores_python[$1]:-}" ] || echo .venv/lib/*/site-packages/*.dist-info
    sha256sum -- "${files[@]}" && stat --format=%a -- "${files[@]}" && dpkg-query --show
  } | sha256sum | cut -d ' ' -f 1
} 2>/dev/null

# choose [STAGE...] takes these stages, or else all those of the tiers in GRADWIRE_TEST_TIERS.
choose() {
  local name
  if [ $# = 0 ]; then
    for name in "${names[@]}"; do
      [[ $GRADWIRE_TEST_TIERS != *${tiers[$name]}* ]] || set -- "$@" "$name"
    done
  fi
  for name in "$@"; do
    if [[ -z $name || -z ${commands[$name]:-} ]]; then
      echo "usage: .ci/run [--all] [STAGE...]; the stages are: ${names[*]}" >&2
      exit 2
    fi
    while [ -n "$name" ]; do
      chosen[$name]=1
      name=${needs[$name]}
    done
  done
  rm -rf "$logs"
  mkdir -p "$logs" "$GRADWIRE_CI_CACHE/passed" || exit
  trap conclude EXIT
  trap 'exit 129' HUP
  trap 'exit 130' INT
  trap 'exit 143' TERM
}

# It prints the machine's idle time and its whole CPU time so far, in ticks.
cpu_ticks() {
  local user nice system idle io irq soft_irq _
  read -r _ user nice system idle io irq soft_irq _ </proc/stat
  echo $((idle + io)) $((user + nice + system + idle + io + irq + soft_irq))
}
first_ticks=$(cpu_ticks)

# idle_percent TICKS prints how idle the machine has been since cpu_ticks printed them.
idle_percent() {
  set -- $1 $(cpu_ticks)
  echo $(($4 > $2 && $3 > $1 ? 100 * ($3 - $1) / ($4 - $2) : 0))
}

run_stage() {
  local name=$1 began=$SECONDS record hash result=FAILED ticks
  echo "$began - - INTERRUPTED" >"$logs/$name.result"
  ticks=$(cpu_ticks)
  hash=$(hash_of_inputs "$name") || hash=
  record=$GRADWIRE_CI_CACHE/passed/$name.$hash
  if [ -n "${needs[$name]}" ] && ! grep -qs 'passed$' "$logs/${needs[$name]}.result"; then
    result="NOT RUN: it needs ${needs[$name]}"
  elif ((may_skip)) && [ -n "$hash" ] && [ -e "$record" ]; then
    result='skipped: it has passed with the same inputs'
  else
    flock "$logs" echo "=== $name: ${commands[$name]}"
    rm -f "$record"
    if bash -c "${commands[$name]}" </dev/null >"$logs/$name.log" 2>&1; then
      result=passed
      if [[ -n $hash && $hash = "$(hash_of_inputs "$name")" ]]; then touch "$record"; fi
    fi
  fi
  echo "$began $((SECONDS - began)) $(idle_percent "$ticks") $result" >"$logs/$name.result"
  echo "=== $name $result ($((SECONDS - began)) s)" >>"$logs/$name.log"
  flock "$logs" cat "$logs/$name.log"
}

run_in_turn() {
  local name
  for name in "$@"; do
    if [ -n "${chosen[$name]:-}" ]; then run_stage "$name"; fi
  done
}

# start STAGE... runs those that are chosen, in turn, and goes on after a failure. They run in the
# background, in a process group that ends with this script.
start() {
  set -m
  run_in_turn "$@" &
  running[$1]=$!
  set +m
}

# finish STAGE... waits for each `start` that began with one of these.
finish() {
  local name
  for name in "$@"; do
    wait "${running[$name]}"
    unset "running[$name]"
  done
}

# run STAGE... starts these and waits for them.
run() {
  start "$@"
  finish "$1"
}

# It prints the table of stages, and fails unless each chosen one has passed or was skipped.
summarize() {
  local name began seconds idle result verdict=passed row='%-13s %8s %8s %8s  %s\n'
  printf "\n$row" stage 'start, s' 'time, s' 'idle, %' result
  for name in "${names[@]}"; do
    [ -n "${chosen[$name]:-}" ] || continue
    read -r began seconds idle result 2>/dev/null <"$logs/$name.result" ||
      began=- seconds=- idle=- result='NOT RUN'
    [ "$result" != INTERRUPTED ] || seconds=$((SECONDS - began))
    printf "$row" "$name" "$began" "$seconds" "$idle" "$result"
    [[ $result = passed || $result = skipped* ]] || verdict=FAILED
  done
  printf "$row" total 0 "$SECONDS" "$(idle_percent "$first_ticks")" "$verdict"
  [ "$verdict" = passed ]
}

# However the script ends, this stops the stages that still run, and leaves the table.
conclude() {
  local status=$? pid
  trap '' HUP INT TERM
  for pid in "${running[@]}"; do kill -- "-$pid" && wait "$pid"; done 2>/dev/null
  summarize >"$logs/summary.txt" || ((status)) || status=1
  cat "$logs/summary.txt"
  exit "$status"
}
