#!/usr/bin/env bash
# hardware/synthesize.sh [LANES...] prints the size of all four cores, and their shortest clock period
# without wires, in Oklahoma State University's 180 nm cells. It also estimates their size in an
# UltraScale+ FPGA. The default is 8 lanes. Netlists and slowest paths are left in build/hardware.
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

# Prints the commands that read a module, whose name starts with its coder's.
read_module() {
  local module=$1 lanes=$2 sources
  sources=(hardware/"${module%%_*}"/rtl/*.sv)
  [[ $module != hhuff_* ]] || sources+=(build/hardware/hhuff_tables.sv)
  echo "read_verilog -sv ${sources[*]}; chparam -set LANES $lanes $module"
  echo "hierarchy -top $module; rename -top core"
}

# Mapping and timing both assume that a buffer drives each input, and each output drives 10 fF.
# The library has no RAM, so the ports of a RAM become ports of the core.
map_to_cells() {
  local module=$1 lanes=$2 out=$3
  printf 'set_driving_cell BUFX2\nset_load 10\n' >"$out/constraints"
  yosys -q -w 'did not match' -p "
    $(read_module "$module" "$lanes")
    proc -norom
    blackbox *_ram*
    synth -top core -noabc -run :fine
    select -assert-none t:\$div t:\$mod t:\$mem_v2 t:\$dlatch
    synth -noabc -run fine:
    check -assert
    dfflibmap -liberty $cells
    flatten
    expose -evert -sep _ t:*_ram*
    opt_clean
    abc -liberty $cells -constr $out/constraints -script +strash;dch;map;topo;buffer,-p;upsize;dnsize
    splitnets
    opt_clean -purge
    select -assert-none t:\$*
    tee -q -o $out/area.txt stat -liberty $cells
    write_verilog -noattr -noexpr -simple-lhs $out/core.v"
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

# Leaves the module's flip-flops, mm², gate equivalents and ns per cycle in the file `cells`.
measure_cells() {
  local module=$1 lanes=$2 out=$3
  map_to_cells "$module" "$lanes" "$out"
  time_paths "$out"
  # The library's two-input NAND has 24 square micrometers.
  awk -v module="$module" '
    $1 == "DFFPOSX1" { flops = $2 }
    /Chip area/ { area = $NF }
    $2 == "slack" { period = -$1 }
    END {
      if (!flops || !area || !period) { print "synthesize: no result for " module >"/dev/stderr"; exit 1 }
      printf "%d %.2f %d %.2f\n", flops, area / 1e6, area / 24, period
    }
  ' "$out/area.txt" "$out/timing.txt" >"$out/cells"
}

# Leaves its LUTs, flip-flops, block RAMs of 36 Kbit and DSP slices in the file `fpga`.
# Mapping each module alone is much faster than mapping the flattened core. The fixed tables must
# become a ROM here, or Yosys turns them into a shifter that takes many minutes to reduce.
measure_fpga() {
  local module=$1 lanes=$2 out=$3
  yosys -q -w 'Resizing cell port .*_ram' -p "
    $(read_module "$module" "$lanes")
    proc
    synth_xilinx -family xcup -top core -noiopad -noclkbuf -nowidelut
    flatten
    opt_clean
    tee -q -o $out/fpga.txt stat"
  awk '
    $1 ~ /^(LUT[1-6]|INV|SRL16E|SRLC32E)$/ { luts += $2; next }
    $1 ~ /^FD[RSCP]E$/ { flops += $2; next }
    $1 ~ /^RAMB(18|36)E2$/ { rams += $2 * substr($1, 5, 2) / 36; next }
    $1 == "DSP48E2" { slices += $2; next }
    NF == 2 && $1 !~ /^CARRY[48]$/ { print "synthesize: cannot count " $1 >"/dev/stderr"; exit 1 }
    END { print luts, flops, rams + 0, slices + 0 }
  ' "$out/fpga.txt" >"$out/fpga"
}

# Each job runs in a process of its own.
if [ "${1:-}" = --job ]; then
  mkdir -p "build/hardware/$3-$4"
  "measure_$2" "$3" "$4" "build/hardware/$3-$4"
  exit
fi

[ $# -gt 0 ] || set -- 8
for lanes in "$@"; do
  if [[ $lanes != [1248] ]]; then
    echo "synthesize: the cores have 1, 2, 4 or 8 lanes, not '$lanes'" >&2
    exit 2
  fi
done
make -s -f hardware/Makefile build/hardware/hhuff_tables.sv

cores=(ans_encoder ans_decoder hhuff_encoder hhuff_decoder)
entropy_stage=(hhuff_sampler hhuff_code_writer)
for lanes in "$@"; do
  for module in "${cores[@]}"; do printf '%s\n' {cells,fpga}" $module $lanes"; done
  for module in "${entropy_stage[@]}"; do echo "cells $module $lanes"; done
done | xargs -L 1 -P 2 hardware/synthesize.sh --job

echo "| Module | Lanes | Flip-flops | mm² | Gate equivalents | ns per cycle |" \
  "FPGA: LUTs | Flip-flops | Block RAM | DSP |"
echo "|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|"
for lanes in "$@"; do
  for module in "${cores[@]}"; do
    echo "| $module | $lanes | $(paste -d ' ' "build/hardware/$module-$lanes"/{cells,fpga} | sed 's/ / | /g') |"
  done
  for module in "${entropy_stage[@]}"; do
    echo "| $module | $lanes | $(sed 's/ / | /g' "build/hardware/$module-$lanes/cells") | | | | |"
  done
done
