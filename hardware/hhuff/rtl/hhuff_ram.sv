// A RAM with one port to write and one to read. A word is never read in the cycle that writes it.
module hhuff_ram #(
    parameter int ADDRESS = 10,  // bits
    parameter int WIDTH   = 64
) (
    input  logic               clk,
    input  logic               writes,
    input  logic [ADDRESS-1:0] write_address,
    input  logic [  WIDTH-1:0] write_data,
    input  logic               reads,
    input  logic [ADDRESS-1:0] read_address,
    output logic [  WIDTH-1:0] read_data       // it stays until the next read
);
  (* no_rw_check *) logic [WIDTH-1:0] words[2**ADDRESS];

  always_ff @(posedge clk) begin
    if (writes) words[write_address] <= write_data;
    if (reads) read_data <= words[read_address];
  end
endmodule
