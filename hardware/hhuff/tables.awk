# Turns src/lossless/hybrid_huffman/fixed_tables.inc into the module hhuff_tables.
# Symbol s has its canonical code at bit 11 s of `codes`, with the first bit lowest. At bit 4 s it has
# its length, and the complement of its code, with the last bit lowest.
BEGIN {
  FS = "[^0-9]+"
  print "// Generated from fixed_tables.inc by hardware/hhuff/tables.awk."
  print "module hhuff_tables ("
  print "    input  logic [  4:0] number,"
  print "    output logic [ 63:0] lengths,"
  print "    output logic [ 63:0] complements,"
  print "    output logic [175:0] codes"
  print ");"
  print "  always_comb"
  print "    case (number)"
}

/^[{]/ {
  code = 0
  for (bits = 1; bits <= 11; bits++) {
    for (s = 0; s < 16; s++) if ($(s + 2) == bits) code_of[s] = code++
    code *= 2
  }
  lengths = complements = codes = ""
  for (s = 0; s < 16; s++) {
    bits = $(s + 2)
    lengths = sprintf("%x", bits) lengths
    complements = sprintf("%x", 2 ^ bits - 1 - code_of[s]) complements
    for (k = 1; k <= 11; k++) codes = (k <= bits ? int(code_of[s] / 2 ^ (bits - k)) % 2 : 0) codes
  }
  printf "      5'd%d: {lengths, complements, codes} = {64'h%s, 64'h%s, 176'b%s};\n",
    number++, lengths, complements, codes
}

END {
  print "    endcase"
  print "endmodule"
}
