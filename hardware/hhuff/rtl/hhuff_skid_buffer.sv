// Passes beats on in the same cycle, with an `in_ready` that comes from a register.
module hhuff_skid_buffer #(
    parameter int WIDTH = 8
) (
    input logic clk,
    input logic clear,

    input  logic             in_valid,
    output logic             in_ready,
    input  logic [WIDTH-1:0] in_data,

    output logic             out_valid,
    input  logic             out_ready,
    output logic [WIDTH-1:0] out_data
);
  logic [WIDTH-1:0] held;

  assign out_valid = in_valid || !in_ready;
  assign out_data  = in_ready ? in_data : held;

  always_ff @(posedge clk) begin
    if (in_ready) held <= in_data;
    in_ready <= clear || out_ready || !out_valid;
  end
endmodule
