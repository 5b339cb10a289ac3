// Decodes one symbol per step. The lane's STATES states circulate through a ring of as many
// registers, four of which are the pipeline. Loading them all brings the first to stage 4.
module ans_decode_lane #(
    parameter int STATES = 4
) (
    input logic        clk,
    input logic        step,
    input logic        load,
    input logic [30:0] first_state,

    output logic [ 3:0] bucket_index,
    input  logic [36:0] bucket,
    output logic [ 3:0] frequency_index,
    input  logic [12:0] frequency,

    output logic [ 3:0] symbol,
    output logic        will_refill,  // whether the next step takes a word
    input  logic [15:0] word,
    output logic [30:0] next_state
);
  localparam int WAITING = STATES - 3;

  logic [31*WAITING-1:0] waiting;

  // Stage 1: the slot's symbol, by one comparison in its bucket, and the symbol's frequency.
  logic [18:0] quotient;
  logic [11:0] own_offset, alias_offset;
  logic [8:0] divider;
  logic [7:0] slot;
  logic [3:0] alias_symbol;
  logic       is_own;

  assign {quotient, bucket_index, slot} = waiting[31*WAITING-1-:31];
  assign {alias_offset, own_offset, alias_symbol, divider} = bucket;
  assign is_own = 9'(slot) < divider;
  assign frequency_index = is_own ? bucket_index : alias_symbol;

  // Stage 2: the product, in base 4, which halves the rows to add. The only frequency with bit 12
  // is 4096, so that bit shares the last row.
  logic [18:0] quotient_1;
  logic [20:0] tripled_1, row;
  logic [30:0] product;
  logic [12:0] frequency_1;
  logic [11:0] offset_1;
  logic [ 3:0] symbol_1;

  always_comb begin
    product = 31'(offset_1);
    for (int i = 0; i < 12; i += 2) begin
      row = 21'(quotient_1) & {21{frequency_1[i+:2] == 1}};
      row |= {1'b0, quotient_1, 1'b0} & {21{frequency_1[i+:2] == 2}};
      row |= tripled_1 & {21{frequency_1[i+:2] == 3}};
      row |= {quotient_1, 2'b0} & {21{frequency_1[12] && i == 10}};
      product += 31'(row) << i;
    end
  end

  // Stage 3: whether it needs a word. The decoder counts the words of all lanes in this stage.
  logic [30:0] state_2;
  logic [ 3:0] symbol_2;

  assign will_refill = state_2[30:15] == 0;

  // Stage 4: renormalize.
  logic [30:0] state_3;
  logic        refills_3;

  assign next_state = refills_3 ? {state_3[14:0], word} : state_3;

  always_ff @(posedge clk) begin
    if (step) begin
      {quotient_1, symbol_1, frequency_1} <= {quotient, frequency_index, frequency};
      tripled_1 <= 21'(quotient) + {1'b0, quotient, 1'b0};
      offset_1 <= 12'(slot) + (is_own ? own_offset : alias_offset);

      state_2 <= product;
      symbol_2 <= symbol_1;

      {state_3, refills_3, symbol} <= {state_2, will_refill, symbol_2};

      waiting <= (31 * WAITING)'({waiting, load ? first_state : next_state});
    end
  end
endmodule
