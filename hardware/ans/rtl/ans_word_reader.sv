// Hands out the next words of a stream, any number up to LANES per cycle.
// The buffer is a circle of two beats: one is replaced in the cycle that takes its last word.
module ans_word_reader #(
    parameter int LANES = 8,
    parameter int BITS  = $clog2(2 * LANES)
) (
    input logic clk,
    input logic reset,
    input logic start,

    input  logic                in_valid,
    output logic                in_ready,
    input  logic [16*LANES-1:0] in_data,
    input  logic [         4:0] in_bytes,
    input  logic                in_last,

    output logic                  ended,       // the last beat has arrived
    output logic                  misaligned,  // it had half a word, or more bytes than fit
    output logic [        BITS:0] count,       // words in the buffer
    output logic [  32*LANES-1:0] buffer,
    input  logic [BITS*LANES-1:0] offsets,     // of each lane's word from the next one
    output logic [  16*LANES-1:0] words,
    input  logic [        BITS:0] taken
);
  logic [BITS-1:0] head;
  logic [BITS:0] kept, added;
  logic upper, arrives;

  assign kept = count - taken;
  assign in_ready = !ended && kept <= (BITS + 1)'(LANES);
  assign arrives = in_valid && in_ready;
  assign added = in_last ? (BITS + 1)'(in_bytes >> 1) : (BITS + 1)'(LANES);

  // The next LANES words lie in different columns of the two beats, so all lanes share the choice
  // of a beat for each column.
  localparam logic [BITS-1:0] COLUMN_MASK = BITS'(LANES - 1);
  logic [16*LANES-1:0] columns;

  for (genvar i = 0; i < LANES; i++) begin : select
    logic is_upper;
    logic [BITS-1:0] column;
    assign is_upper = head[BITS-1] ^ (BITS'(i + 1) <= (head & COLUMN_MASK));
    assign columns[16*i+:16] = is_upper ? buffer[16*(LANES+i)+:16] : buffer[16*i+:16];
    assign column = (head + offsets[BITS*i+:BITS]) & COLUMN_MASK;
    assign words[16*i+:16] = 16'(columns >> {column, 4'b0});
  end

  always_ff @(posedge clk) begin
    if (arrives && upper) buffer[16*LANES+:16*LANES] <= in_data;
    if (arrives && !upper) buffer[0+:16*LANES] <= in_data;

    if (reset || start) begin
      {head, count, upper, misaligned} <= 0;
      ended <= reset;
    end else begin
      head  <= head + taken[BITS-1:0];
      count <= arrives ? kept + added : kept;
      upper <= upper ^ arrives;
      if (arrives && in_last) begin
        ended <= 1;
        misaligned <= in_bytes[0] || in_bytes > 5'(2 * LANES);
      end
    end
  end
endmodule
