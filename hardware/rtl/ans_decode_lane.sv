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
    output logic        refills,
    input  logic [15:0] word,
    output logic [30:0] next_state
);
  localparam int WAITING = STATES - 3;

  logic [31*WAITING-1:0] waiting;

  // Stage 1: the slot's symbol, by one comparison in its bucket.
  logic [18:0] quotient, quotient_1;
  logic [11:0] own_offset, alias_offset, offset_1;
  logic [8:0] divider;
  logic [7:0] slot;
  logic [3:0] alias_symbol;
  logic       is_own;

  assign {quotient, bucket_index, slot} = waiting[31*WAITING-1-:31];
  assign {alias_offset, own_offset, alias_symbol, divider} = bucket;
  assign is_own = 9'(slot) < divider;

  // Stage 2: its frequency. Stage 3: the product.
  logic [18:0] quotient_2;
  logic [12:0] frequency_2;
  logic [11:0] offset_2;
  logic [ 3:0] symbol_2;
  logic [30:0] state_3;

  // Stage 4: renormalize.
  assign refills = state_3[30:15] == 0;
  assign next_state = refills ? {state_3[14:0], word} : state_3;

  always_ff @(posedge clk) begin
    if (step) begin
      quotient_1 <= quotient;
      frequency_index <= is_own ? bucket_index : alias_symbol;
      offset_1 <= 12'(slot) + (is_own ? own_offset : alias_offset);

      {quotient_2, offset_2} <= {quotient_1, offset_1};
      {symbol_2, frequency_2} <= {frequency_index, frequency};

      state_3 <= 31'(quotient_2) * 31'(frequency_2) + 31'(offset_2);
      symbol <= symbol_2;

      waiting <= (31 * WAITING)'({waiting, load ? first_state : next_state});
    end
  end
endmodule
