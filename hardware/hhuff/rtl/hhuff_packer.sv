// Moves the kept items of each beat together into full beats. The last beat has the remainder, of
// fewer than LANES items.
module hhuff_packer #(
    parameter int LANES = 8,  // up to 16
    parameter int WIDTH = 8
) (
    input logic clk,
    input logic clear,

    input  logic                   in_valid,
    output logic                   in_ready,
    input  logic [      LANES-1:0] in_keep,
    input  logic [WIDTH*LANES-1:0] in_data,
    input  logic                   in_last,

    output logic                   out_valid,
    input  logic                   out_ready,
    output logic [WIDTH*LANES-1:0] out_data,
    output logic [            3:0] out_count,
    output logic                   out_last
);
  logic valid, last, crosses;
  logic [3:0] from, to;
  logic [LANES-1:0] keep;
  logic [4*LANES-1:0] columns;
  logic [WIDTH*LANES-1:0] data, moved, overflow;
  logic full, ending;

  assign out_valid = full || ending;
  assign out_last  = ending && !full;
  assign in_ready  = !out_valid || (out_ready && !(full && ending));

  hhuff_columns #(LANES) placement (
      .step(in_ready), .in_mask(in_keep), .mask(keep), .*
  );

  always_comb begin
    moved = 0;
    for (int c = 0; c < LANES; c++)
      for (int i = 0; i < LANES; i++)
        moved[WIDTH*c+:WIDTH] |=
            data[WIDTH*i+:WIDTH] & {WIDTH{keep[i] && columns[4*i+:4] == 4'(c)}};
  end

  always_ff @(posedge clk) begin
    if (in_ready) {data, overflow, out_count} <= {in_data, moved, to};
    for (int c = 0; c < LANES; c++) begin
      if (in_ready && valid && 5'(c + 1) > 5'(from))
        out_data[WIDTH*c+:WIDTH] <= moved[WIDTH*c+:WIDTH];
      else if (full && out_ready) out_data[WIDTH*c+:WIDTH] <= overflow[WIDTH*c+:WIDTH];
    end

    if (clear) {full, ending} <= 0;
    else if (in_ready) {full, ending} <= {valid && crosses, valid && last};
    else if (out_ready) full <= 0;
  end
endmodule
