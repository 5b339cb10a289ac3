// A queue for the symbols of one block, in 8 KiB of RAM.
module hhuff_block_buffer #(
    parameter int SYMBOLS = 16  // in a word
) (
    input logic clk,
    input logic clear,

    input  logic                 in_valid,
    output logic                 in_ready,
    input  logic [4*SYMBOLS-1:0] in_data,

    output logic                 out_valid,
    input  logic                 out_ready,
    output logic [4*SYMBOLS-1:0] out_data
);
  localparam int WORDS = 16384 / SYMBOLS, BITS = $clog2(WORDS);

  logic [BITS:0] head, tail;
  logic reads;

  assign in_ready = (head ^ tail) != (BITS + 1)'(WORDS);
  assign reads = head != tail && (!out_valid || out_ready);

  hhuff_ram #(BITS, 4 * SYMBOLS) ram (
      .clk, .writes(in_valid && in_ready), .write_address(tail[BITS-1:0]), .write_data(in_data),
      .reads, .read_address(head[BITS-1:0]), .read_data(out_data)
  );

  always_ff @(posedge clk) begin
    if (in_valid && in_ready) tail <= tail + 1;
    if (reads) head <= head + 1;
    out_valid <= reads || (out_valid && !out_ready);
    if (clear) {head, tail, out_valid} <= 0;
  end
endmodule
