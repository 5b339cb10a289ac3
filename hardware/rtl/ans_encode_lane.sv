// Codes one symbol per step. The lane's STATES states circulate through a ring of as many
// registers, four of which are the pipeline, so a state is back in time for its next symbol.
module ans_encode_lane #(
    parameter int STATES = 4
) (
    input logic clk,
    input logic clear,
    input logic step,
    input logic active,  // whether this step has a symbol; only a stream's first may lack one
    input logic [49:0] entry,  // the symbol's
    input logic [32*24-1:0] runs,

    output logic [31:0] state,   // whose turn it is
    output logic        coded,   // whether it holds a symbol yet
    output logic        emits,   // whether its low word goes to the stream
    output logic        absent   // whether the symbol has frequency 0
);
  localparam int WAITING = STATES - 3;

  logic [    STATES-1:0] coded_ring;
  logic [31*WAITING-1:0] waiting;

  assign coded = coded_ring[STATES-1];
  assign state = coded ? {1'b0, waiting[31*WAITING-1-:31]} : 32'h8000;

  // Stage 1: renormalize to x < f 2^19.
  logic [12:0] frequency;
  logic [11:0] cumulative;
  logic [20:0] reciprocal;
  logic [ 3:0] width;
  logic [30:0] x;

  assign {width, reciprocal, cumulative, frequency} = entry;
  assign absent = active && frequency == 0;
  assign emits = active && state[31:19] >= frequency;
  assign x = emits ? 31'(state[30:16]) : state[30:0];

  // Stage 2: estimate x / f. With 2^(width-1) < f <= 2^width, dropping the low bits of x and
  // rounding 2^(width+20) / f down each lose less than 1/2, so the estimate is at most 1 too low.
  logic [20:0] top_1, reciprocal_1;
  logic [12:0] low_1, low_2, frequency_1, frequency_2;
  logic [11:0] cumulative_1, cumulative_2;
  logic [18:0] estimate_2;

  // Stage 3: correct it. The rest is below 2 f, so 13 bits of the product suffice.
  logic [12:0] rest;
  logic        too_low;
  logic [18:0] quotient_3;
  logic [11:0] position_3;  // B(s) + x mod f

  assign rest = low_2 - estimate_2[12:0] * frequency_2;
  assign too_low = rest >= frequency_2;

  // Stage 4: a binary search for the run of slots that holds the position.
  (* mem2reg *) logic [11:0] firsts[32], distances[32];
  logic [4:0] run;

  for (genvar i = 0; i < 32; i++) begin : unpack
    assign {distances[i], firsts[i]} = runs[24*i+:24];
  end

  always_comb begin
    run = 0;
    for (int b = 4; b >= 0; b--) run[b] = firsts[run|5'(1<<b)] <= position_3;
  end

  always_ff @(posedge clk) begin
    if (clear) coded_ring <= 0;
    else if (step) coded_ring <= {coded_ring[STATES-2:0], active};

    if (step) begin
      top_1 <= 21'({x, 2'b0} >> width);
      {low_1, frequency_1, cumulative_1} <= {x[12:0], frequency, cumulative};
      reciprocal_1 <= reciprocal;

      estimate_2 <= 19'((41'(top_1) * 41'(reciprocal_1)) >> 22);
      {low_2, frequency_2, cumulative_2} <= {low_1, frequency_1, cumulative_1};

      quotient_3 <= estimate_2 + 19'(too_low);
      position_3 <= cumulative_2 + 12'(too_low ? rest - frequency_2 : rest);

      waiting <= (31 * WAITING)'({waiting, quotient_3, position_3 + distances[run]});
    end
  end
endmodule
