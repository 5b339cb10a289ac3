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
    input logic [12*32-1:0] firsts,  // of the runs; bit b of run i is at 32 b + i
    input logic [12*32-1:0] distances,  // likewise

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
  assign emits = active && !(state[31:19] < frequency);
  assign x = emits ? 31'(state[30:16]) : state[30:0];

  // Stage 2: estimate x / f as top * reciprocal / 2^22. With r = 2^width / f, which lies in [1, 2),
  // dropping the low bits of x loses less than r / 4, and rounding the reciprocal down less than
  // 1 / (2 r), together at most 3/4. The 16 lowest columns of the product add less than 1/4, so
  // they are left out, and the estimate is still at most 1 too low.
  logic [20:0] top_1, reciprocal_1;
  logic [12:0] low_1, frequency_1;
  logic [11:0] cumulative_1;
  logic [24:0] product;  // divided by 2^16

  always_comb begin
    product = 0;
    for (int i = 0; i < 21; i++) product += 25'((41'(top_1) << i) >> 16) & {25{reciprocal_1[i]}};
  end

  // Stage 3: the position B(s) + x mod f. With an estimate that is too low, it lies up to f beyond
  // the symbol's last one, which is still below 2^13, so 13 bits of the product suffice.
  logic [18:0] estimate_2;
  logic [12:0] frequency_2;
  logic [12:0] minuend_2;  // B(s) + x
  logic [12:0] limit_2;  // B(s) + f
  logic [12:0] position;
  logic        too_low;

  // This subtracts the product without negating each of its rows.
  assign position = ~(~minuend_2 + estimate_2[12:0] * frequency_2);
  assign too_low = !(position < limit_2);

  // Stage 4: find the run of slots that holds the position, by comparing with all runs at once.
  logic [18:0] estimate_3;
  logic        too_low_3;
  logic [11:0] position_3, distance;
  logic [31:0] reached, low, high, propagates;

  // Two carry chains compare six bits each. For `>=`, Yosys would build 31 whole subtractors.
  function automatic logic [31:0] carry(logic a, logic [31:0] b, logic [31:0] carry_in);
    carry = ({32{a}} & ~b) | (({32{a}} | ~b) & carry_in);
  endfunction

  always_comb begin
    {low, high, propagates} = {~32'd0, 32'd0, ~32'd0};
    for (int b = 0; b < 6; b++) low = carry(position_3[b], firsts[32*b+:32], low);
    for (int b = 6; b < 12; b++) begin
      high = carry(position_3[b], firsts[32*b+:32], high);
      propagates &= {32{position_3[b]}} | ~firsts[32*b+:32];
    end
    reached = high | (propagates & low) | 32'd1;
    for (int b = 0; b < 12; b++) distance[b] = |(distances[32*b+:32] & reached & ~(reached >> 1));
  end

  always_ff @(posedge clk) begin
    if (clear) coded_ring <= 0;
    else if (step) coded_ring <= {coded_ring[STATES-2:0], active};

    if (step) begin
      top_1 <= 21'({x, 2'b0} >> width);
      {low_1, frequency_1, cumulative_1} <= {x[12:0], frequency, cumulative};
      reciprocal_1 <= reciprocal;

      estimate_2 <= 19'(product >> 6);
      frequency_2 <= frequency_1;
      minuend_2 <= 13'(cumulative_1) + low_1;
      limit_2 <= 13'(cumulative_1) + frequency_1;

      {estimate_3, too_low_3} <= {estimate_2, too_low};
      position_3 <= 12'(too_low ? position - frequency_2 : position);

      waiting <= (31 * WAITING)'({waiting, estimate_3 + 19'(too_low_3), position_3 + distance});
    end
  end
endmodule
