// Tells for each block which planes of signs and fractions are zero, and which are not noise.
module hhuff_plane_survey #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic clear,

    input  logic                in_valid,
    output logic                in_ready,
    input  logic [24*LANES-1:0] in_planes,
    input  logic [         3:0] in_count,
    input  logic                in_last,

    output logic       out_valid,
    input  logic       out_ready,
    output logic [7:0] out_data
);
  logic [13:0] index;
  logic [23:0] used, found;  // the bits that any value has set
  logic [12:0] balance;  // of every eighth value: those whose lowest byte is zero, minus the others
  logic is_long, is_empty;

  assign in_ready = !out_valid || out_ready;
  assign is_empty = in_last && in_count == 0;

  always_comb begin
    found = index == 0 ? 0 : used;
    for (int k = 0; k < 3; k++)
      for (int i = 0; i < LANES; i++)
        if (!in_last || 4'(i) < in_count) found[8*k+:8] |= in_planes[8*(LANES*k+i)+:8];
  end

  for (genvar k = 0; k < 3; k++) begin : planes
    assign out_data[k]   = used[8*k+:8] == 0;
    assign out_data[4+k] = is_long && (used[8*k+:8] != 8'hff || (k > 0 && !balance[12]));
  end
  assign {out_data[7], out_data[3]} = 0;

  always_ff @(posedge clk) begin
    if (out_ready) out_valid <= 0;
    if (in_valid && in_ready) begin
      index <= index + 14'(LANES);
      used <= found;
      // In a few values of noise, a bit may stay clear by chance.
      is_long <= index >= 64;
      if (index[2:0] == 0 && !is_empty)
        balance <= (index == 0 ? 0 : balance) + (in_planes[16*LANES+:8] == 0 ? 13'd1 : -13'd1);
      out_valid <= in_last ? index != 0 || !is_empty : index == 14'(-LANES);
    end
    if (clear) {out_valid, index} <= 0;
  end
endmodule
