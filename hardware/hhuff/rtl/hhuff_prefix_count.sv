// Counts the set bits up to and including each position, in log2(BITS) levels of adders.
module hhuff_prefix_count #(
    parameter int BITS = 8  // up to 16
) (
    input  logic [  BITS-1:0] bits,
    output logic [5*BITS-1:0] counts
);
  always_comb begin
    for (int i = 0; i < BITS; i++) counts[5*i+:5] = 5'(bits[i]);
    for (int span = 1; span < BITS; span *= 2)
      for (int i = 0; i < BITS; i++)
        if (i / span % 2 == 1) counts[5*i+:5] += counts[5*((i/span*span+BITS-1)%BITS)+:5];
  end
endmodule
