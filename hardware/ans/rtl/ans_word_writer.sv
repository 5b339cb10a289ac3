// Packs up to LANES words per cycle into full beats, from the end of the stream to its start.
// The buffer is a circle of two beats: one leaves while the other fills.
module ans_word_writer #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic reset,

    output logic                room,
    input  logic                push,
    input  logic [   LANES-1:0] word_valid,
    input  logic [16*LANES-1:0] words,
    input  logic                drain,       // nothing more will be pushed

    output logic                out_valid,
    input  logic                out_ready,
    output logic [16*LANES-1:0] out_data,
    output logic [         4:0] out_bytes,
    output logic                out_last
);
  localparam int BITS = $clog2(2 * LANES);

  logic [32*LANES-1:0] buffer;
  logic [BITS-1:0] count;  // stays below 2 LANES
  logic upper, full, leaves;

  assign full = count[BITS-1];
  assign room = !full || out_ready;
  assign out_valid = full || drain;
  assign out_last = drain && (!full || count == BITS'(LANES));
  assign out_bytes = full ? 5'(2 * LANES) : 5'({count, 1'b0});
  assign out_data = upper ? buffer[16*LANES+:16*LANES] : buffer[0+:16*LANES];
  assign leaves = out_valid && out_ready;

  // A column is the same word of both beats, counted from the top. Each valid word takes the next
  // column. Its number is one-hot, so that each pair of lanes delays the next by one multiplexer.
  logic [BITS-1:0] used, pushed;
  logic [LANES-1:0] column, column_of_pair;
  logic [16*LANES-1:0] columns;

  function automatic logic [LANES-1:0] next(logic [LANES-1:0] one_hot);
    next = one_hot << 1 | one_hot >> (LANES - 1);
  endfunction

  assign used = count & BITS'(LANES - 1);

  always_comb begin
    column = LANES'(1) << used;
    column_of_pair = column;
    columns = 0;
    pushed = 0;
    for (int i = LANES - 1; i >= 0; i--) begin
      for (int c = 0; c < LANES; c++)
        columns[16*c+:16] |= words[16*i+:16] & {16{word_valid[i] && column[c]}};
      if (i % 2 == 1) begin
        column = word_valid[i] ? next(column) : column;
      end else begin
        case ({word_valid[(i+1)%LANES], word_valid[i]})
          2'b00:   column = column_of_pair;
          2'b11:   column = next(next(column_of_pair));
          default: column = next(column_of_pair);
        endcase
        column_of_pair = column;
      end
      pushed += BITS'(word_valid[i]);
    end
  end

  always_ff @(posedge clk) begin
    // The next LANES words of the circle are free, so all are written, however many are valid.
    for (int c = 0; c < LANES; c++) begin
      if (push && (upper ^ full ^ (BITS'(c + 1) <= used)))
        buffer[16*(2*LANES-1-c)+:16] <= columns[16*c+:16];
      else if (push) buffer[16*(LANES-1-c)+:16] <= columns[16*c+:16];
    end

    if (reset || (leaves && out_last)) begin
      count <= 0;
      upper <= 1;
    end else begin
      count <= (push ? count + pushed : count) - (leaves ? BITS'(LANES) : BITS'(0));
      upper <= upper ^ leaves;
    end
  end
endmodule
