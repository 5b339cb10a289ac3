// The first stage of the packer and the unpacker. It numbers the marked lanes of successive beats,
// modulo LANES, which is each one's column in the packed beats.
module hhuff_columns #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic clear,
    input logic step,

    input logic             in_valid,
    input logic [LANES-1:0] in_mask,
    input logic             in_last,   // the next beat starts at column 0

    output logic               valid,
    output logic [  LANES-1:0] mask,
    output logic               last,
    output logic [4*LANES-1:0] columns,
    output logic [        3:0] from,     // the beat's first column
    output logic [        3:0] to,       // the column after its last
    output logic               crosses   // it reaches the end of a packed beat
);
  localparam logic [3:0] MASK = 4'(LANES - 1);

  logic [3:0] next;
  logic [5*LANES-1:0] counts;
  logic [4:0] total;

  hhuff_prefix_count #(LANES) counter (.bits(in_mask), .counts);

  assign next  = last ? 0 : to;
  assign total = 5'(next) + counts[5*(LANES-1)+:5];

  always_ff @(posedge clk) begin
    if (step) valid <= in_valid;
    if (step && in_valid) begin
      {mask, last, from} <= {in_mask, in_last, next};
      {crosses, to} <= {total >= 5'(LANES), total[3:0] & MASK};
      for (int i = 0; i < LANES; i++) columns[4*i+:4] <= (next + counts[5*i+:4] - 4'd1) & MASK;
    end
    if (clear) {valid, last} <= 2'b01;
  end
endmodule
