// Counts the symbols that each predictor gives the samples, which makes three probability vectors.
// Then it finds the predictor and table whose inner product of counts and code lengths is least.
module hhuff_selector (
    input logic clk,
    input logic forget,

    input logic       samples,   // at most 255 times for one choice
    input logic [7:0] exponent,
    input logic [7:0] previous,
    input logic [7:0] mean,

    input  logic        selects,   // after this cycle's sample
    input  logic        is_first,  // there is no constant yet
    output logic        busy,      // for up to 392 cycles, in which no sample may come
    output logic [14:0] best       // from bit 0: predictor (2), table (5), constant prediction (8)
);
  logic [1:0] sampled, selected;  // in the two stages before the counters
  logic [7:0] value, constant;
  logic [15:0] neighbors;
  logic [23:0] predictions;
  logic [12:0] average;  // of the recent samples, times 32; it becomes the next constant
  logic [11:0] symbols, next_symbols;
  logic [8*48-1:0] counts;
  logic finishes;

  assign predictions = {neighbors, constant};

  for (genvar p = 0; p < 3; p++) begin : predictors
    hhuff_symbol mapping (
        .residual(value - predictions[8*p+:8]), .is_previous(p == 1),
        .symbol(next_symbols[4*p+:4])
    );
  end

  always_ff @(posedge clk) begin
    {sampled, selected} <= {sampled[0], samples, selected[0], selects};
    {value, neighbors, symbols} <= {exponent, mean, previous, next_symbols};
    if (sampled[0]) average <= average + 13'(value) - (average >> 5);
    for (int k = 0; k < 48; k++) begin
      if (forget || finishes) counts[8*k+:8] <= 0;
      else counts[8*k+:8] <= counts[8*k+:8] + 8'(sampled[1] && symbols[4*(k/16)+:4] == 4'(k));
    end
    if (forget) {sampled, selected, average, constant} <= {4'b0, 13'(127 * 32), 8'd0};
    else if (finishes) constant <= average[12:5];
  end

  // Each step takes one bit of a table's lengths, the highest first, and adds up the counts for
  // which it is set; no such sum exceeds 255. The step's number is {predictor, table, bit}.
  logic [8:0] step, summed;
  logic [2:0] running;  // in the stages that read the table, add the counts, and accumulate
  logic [63:0] lengths;
  logic [15:0] terms;
  logic [1:0] predictor;
  logic [127:0] vector;
  logic [31:0] sums, next_sums;  // of four symbols each
  logic [7:0] total;
  logic [12:0] cost, least;
  logic compares;

  /* verilator lint_off PINCONNECTEMPTY */
  hhuff_tables tables (.number(step[6:2]), .lengths, .complements(), .codes());
  /* verilator lint_on PINCONNECTEMPTY */

  assign summed = step - 9'd3;
  assign finishes = compares && !running[2];
  assign vector = predictor[1] ? counts[383:256] : predictor[0] ? counts[255:128] : counts[127:0];

  always_comb begin
    next_sums = 0;
    for (int s = 0; s < 16; s++) next_sums[8*(s/4)+:8] += vector[8*s+:8] & {8{terms[s]}};
  end

  assign total = sums[7:0] + sums[15:8] + sums[23:16] + sums[31:24];

  always_ff @(posedge clk) begin
    if (running != 0) step <= step + 9'd1;
    running <= {running[1:0], selected[1] || (running[0] && step != 9'd383)};

    for (int s = 0; s < 16; s++) terms[s] <= lengths[{4'(s), ~step[1:0]}];
    predictor <= step[8:7];
    sums <= next_sums;
    // An escape also costs a byte, and a table's three further steps multiply its count by 8.
    cost <= (summed[1:0] == 3 ? 13'(vector[127:120]) : cost << 1) + 13'(total);
    compares <= running[2] && summed[1:0] == 2;
    if (compares && cost < least) {least, best} <= {cost, constant, summed[6:2], summed[8:7]};

    if (finishes) busy <= 0;
    if (selects) {busy, least, step} <= {1'b1, 13'h1fff, is_first ? 9'd128 : 9'd0};
    if (forget) {busy, running, compares} <= 0;
  end
endmodule
