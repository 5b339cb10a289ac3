// Both cores at every width behind one set of ports, so that the tests compile a single model.
// Only the selected core gets a clock.
module cores (
    input logic       clk,
    input logic       reset,
    input logic       decodes,
    input logic [1:0] lanes_log2,

    input logic        table_valid,
    input logic [ 5:0] table_address,
    input logic [49:0] table_data,
    input logic        start_valid,
    input logic [23:0] start_symbols,

    input logic         in_valid,
    input logic [127:0] in_data,
    input logic [  4:0] in_bytes,
    input logic         in_last,
    input logic         out_ready,

    output logic [127:0] out_data,
    output logic [  4:0] out_bytes,
    output logic table_ready, start_ready, in_ready, out_valid, out_last, done, error
);
  logic [127:0] data [8];
  logic [  4:0] bytes[4];
  logic [  6:0] flags[8];

  assign out_data = data[{decodes, lanes_log2}];
  assign out_bytes = decodes ? 0 : bytes[lanes_log2];
  assign {table_ready, start_ready, in_ready, out_valid, out_last, done, error} =
      flags[{decodes, lanes_log2}];

  for (genvar i = 0; i < 8; i++) begin : core
    localparam int LANES = 1 << (i % 4);
    // These hide the ports of the same names.
    /* verilator lint_off VARHIDDEN */
    logic table_ready, start_ready, in_ready, out_valid, out_last, done, error;
    /* verilator lint_on VARHIDDEN */
    logic gated;

    assign gated = clk && {decodes, lanes_log2} == 3'(i);
    assign flags[i] = {table_ready, start_ready, in_ready, out_valid, out_last, done, error};

    if (i < 4) begin : encoding
      logic [16*LANES-1:0] stream;
      assign data[i] = 128'(stream);
      ans_encoder #(LANES) encoder (
          .clk(gated), .in_symbols(in_data[4*LANES-1:0]), .out_data(stream), .out_bytes(bytes[i]), .*
      );
    end else begin : decoding
      logic [4*LANES-1:0] out_symbols;
      assign data[i] = 128'(out_symbols);
      ans_decoder #(LANES) decoder (
          .clk(gated), .table_address(table_address[3:0]), .in_data(in_data[16*LANES-1:0]), .*
      );
    end
  end
endmodule
