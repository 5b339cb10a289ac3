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
  logic [BITS-1:0] tail, count, pushed;  // count stays below 2 LANES
  logic [BITS*LANES-1:0] places;
  logic upper, full, leaves;

  assign full = count[BITS-1];
  assign room = !full || out_ready;
  assign out_valid = full || drain;
  assign out_last = drain && (!full || count == BITS'(LANES));
  assign out_bytes = full ? 5'(2 * LANES) : 5'({count, 1'b0});
  assign out_data = upper ? buffer[16*LANES+:16*LANES] : buffer[0+:16*LANES];
  assign leaves = out_valid && out_ready;

  always_comb begin
    pushed = 0;
    for (int i = LANES - 1; i >= 0; i--) begin
      pushed = pushed + BITS'(push && word_valid[i]);
      places[BITS*i+:BITS] = tail - pushed;
    end
  end

  always_ff @(posedge clk) begin
    for (int place = 0; place < 2 * LANES; place++) begin
      for (int i = 0; i < LANES; i++) begin
        if (push && word_valid[i] && places[BITS*i+:BITS] == BITS'(place))
          buffer[16*place+:16] <= words[16*i+:16];
      end
    end

    if (reset || (leaves && out_last)) begin
      {tail, count} <= 0;
      upper <= 1;
    end else begin
      tail  <= tail - pushed;
      count <= count + pushed - (leaves ? BITS'(LANES) : BITS'(0));
      upper <= upper ^ leaves;
    end
  end
endmodule
