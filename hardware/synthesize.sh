#!/usr/bin/env bash
# hardware/synthesize.sh [LANES...] maps both cores to Oklahoma State University's 180 nm cells, and
# prints their size and their shortest clock period without wires. The default is 8 lanes.
# The netlists and their slowest paths are left in build/hardware.
set -euo pipefail
cd "$(dirname "$0")/.."

cells=${OSU018_LIBERTY:-/usr/share/qflow/tech/osu018/osu018_stdcells.lib}
if [ ! -r "$cells" ] || ! command -v sta >/dev/null; then
  echo "SKIPPED: synthesis and timing, which need OpenSTA's sta and $cells." >&2
  echo "On Debian, run scripts/setup.sh hardware as root. OSU018_LIBERTY names another path." >&2
  # Not every distribution has these packages, and the cores' tests do not need them.
  [ "${GRADWIRE_TEST_STRICT:-}" != 1 ]
  exit
fi

# Mapping and timing both assume that a buffer drives each input, and each output drives 10 fF.
map_to_cells() {
  local core=$1 lanes=$2 out=$3
  printf 'set_driving_cell BUFX2\nset_load 10\n' >"$out/constraints"
  yosys -q -p "
    read_verilog -sv $(echo hardware/rtl/*.sv)
    chparam -set LANES $lanes ans_$core
    synth -top ans_$core -noabc -run :fine
    select -assert-none t:\$div t:\$mod t:\$mem_v2 t:\$dlatch
    synth -noabc -run fine:
    check -assert
    dfflibmap -liberty $cells
    flatten
    opt_clean
    rename -top core
    abc -liberty $cells -constr $out/constraints -script +strash;dch;map;topo;buffer,-p;upsize;dnsize
    splitnets
    opt_clean -purge
    select -assert-none t:\$*
    tee -q -o $out/area.txt stat -liberty $cells
    write_verilog -noattr -noexpr $out/core.v"
}

# With a period of 0, the worst slack is minus the shortest period. Ports get the whole cycle.
time_paths() {
  local out=$1
  cat >"$out/timing.tcl" <<TCL
read_liberty $cells
read_verilog $out/core.v
link_design core
create_clock -period 0 clk
set inputs [delete_from_list [all_inputs] [get_ports clk]]
set_input_delay -clock clk 0 \$inputs
set_driving_cell -lib_cell BUFX2 \$inputs
set_output_delay -clock clk 0 [all_outputs]
set_load 0.01 [all_outputs]
check_setup -no_input_delay -no_output_delay -no_clock -loops
report_checks
TCL
  sta -no_splash -exit "$out/timing.tcl" >"$out/timing.txt" 2>&1
  # OpenSTA's exit status does not show errors, and it only warns of missing constraints.
  if grep -E 'Error|Warning' "$out/timing.txt" >&2; then return 1; fi
}

write_row() {
  local core=$1 lanes=$2 out=build/hardware/$1-$2
  rm -rf "$out"
  mkdir -p "$out"
  map_to_cells "$core" "$lanes" "$out"
  time_paths "$out"
  # The library's two-input NAND has 24 square micrometers.
  awk -v core="$core" -v lanes="$lanes" '
    $1 == "DFFPOSX1" { flops = $2 }
    /Chip area/ { area = $NF }
    $2 == "slack" { period = -$1 }
    END {
      if (!flops || !area || !period) { print "synthesize: no result for the " core >"/dev/stderr"; exit 1 }
      printf "| %s | %d | %d | %.2f | %d | %.2f |\n", core, lanes, flops, area / 1e6, area / 24, period
    }
  ' "$out/area.txt" "$out/timing.txt" >"$out/row.md"
}

[ $# -gt 0 ] || set -- 8
echo "| Core | Lanes | Flip-flops | mm² | Gate equivalents | ns per cycle |"
echo "|---|--:|--:|--:|--:|--:|"
for lanes in "$@"; do
  if [[ $lanes != [1248] ]]; then
    echo "synthesize: the cores have 1, 2, 4 or 8 lanes, not '$lanes'" >&2
    exit 2
  fi
  write_row encoder "$lanes" &
  encoder=$!
  write_row decoder "$lanes" &
  wait $! || { wait; exit 1; }
  wait $encoder
  cat build/hardware/{encoder,decoder}-"$lanes"/row.md
done
