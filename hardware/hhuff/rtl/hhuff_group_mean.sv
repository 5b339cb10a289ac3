// The mean of a group of 32 bytes, rounded half up. It is valid after the group's last step.
module hhuff_group_mean #(
    parameter int LANES = 8
) (
    input  logic               clk,
    input  logic               step,
    input  logic               starts_group,
    input  logic [8*LANES-1:0] bytes,
    output logic [        7:0] mean
);
  localparam logic [12:0] HALF = 16;

  logic [12:0] sum, next;

  always_comb begin
    next = starts_group ? HALF : sum;
    for (int i = 0; i < LANES; i++) next += 13'(bytes[8*i+:8]);
  end

  always_ff @(posedge clk) if (step) sum <= next;
  assign mean = sum[12:5];
endmodule
