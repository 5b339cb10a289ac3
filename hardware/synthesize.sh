#!/usr/bin/env bash
# Prints the gate count and logic depth of each core, mapped by Yosys to generic gates.
set -euo pipefail
cd "$(dirname "$0")/.."
mkdir -p build/hardware

echo "| Core | Lanes | Gates | Flip-flops | Gate equivalents | Logic depth |"
echo "|---|--:|--:|--:|--:|--:|"
for core in encoder decoder; do
  for lanes in 1 4 8; do
    report=build/hardware/$core-$lanes.txt
    # Enables and resets become gates, so that every flip-flop is a plain one.
    yosys -q -p "
      read_verilog -sv $(echo hardware/rtl/*.sv)
      chparam -set LANES $lanes ans_$core
      synth -top ans_$core -flatten -noabc -run :fine
      select -assert-none t:\$div t:\$mod t:\$mem_v2 t:\$dlatch
      synth -noabc -run fine:
      dffunmap
      abc -fast -g cmos2
      opt_clean
      check -assert
      tee -q -o $report stat -tech cmos
      tee -q -a $report ltp -noff"
    # A two-input NAND has 4 transistors.
    awk -v core="$core" -v lanes="$lanes" '
      /\$_(NAND|NOR|NOT)_/ { gates += $2 }
      /\$_DFF_P_/ { flops = $2 }
      /Estimated number of transistors/ { equivalents = $NF / 4 }
      /Longest topological path/ { gsub(/[^0-9]/, "", $NF); depth = $NF }
      END { printf "| %s | %d | %d | %d | %d | %d |\n", core, lanes, gates, flops, equivalents, depth }
    ' "$report"
  done
done
