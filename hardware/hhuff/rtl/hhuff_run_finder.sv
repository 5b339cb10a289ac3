// Lists the boundaries of the runs of set flags: the flags that differ from the one before.
module hhuff_run_finder #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic clear,

    input  logic             in_valid,
    output logic             in_ready,
    input  logic [LANES-1:0] in_flags,
    input  logic [LANES-1:0] in_keep,
    input  logic [     15:0] in_index,  // of lane 0
    input  logic             in_last,

    output logic                out_valid,
    input  logic                out_ready,
    output logic [16*LANES-1:0] out_data,
    output logic [         3:0] out_count,
    output logic                out_last
);
  logic level;
  logic [LANES-1:0] changes;
  logic [16*LANES-1:0] indices;

  assign changes = in_flags ^ LANES'({in_flags, level});
  for (genvar i = 0; i < LANES; i++) assign indices[16*i+:16] = in_index & ~16'(LANES - 1) | 16'(i);

  hhuff_packer #(LANES, 16) packer (.in_keep(in_keep & changes), .in_data(indices), .*);

  always_ff @(posedge clk) begin
    if (clear) level <= 0;
    else if (in_valid && in_ready) level <= in_flags[LANES-1];
  end
endmodule
