#include "mpi/control/membership.h"

#include "base/fail.h"
#include "mpi/control/comparison.h"

namespace gradwire::mpi {

/// Casts the opening ballot of the others' next transaction, and leaves the rest of that to this
/// rank's own next one. If all ranks have joined, it is a whole transaction.
class Membership::Listener final : public Transaction {
 public:
  const std::optional<std::string>& briefing() const noexcept { return briefing_; }
  void note_activity() noexcept { has_activity_ = true; }

 private:
  std::string_view name() const override { return "join"; }
  /// The call that it will follow may turn out to be one that it must refuse.
  Proposal propose() override { return {.signature = {}, .closing_words = 1}; }
  std::string describe() const override { return ""; }

  Progress progress(ChannelState& state) override {
    const bool moved = open(state) || std::exchange(has_activity_, false);
    if (!is_opened()) return moved ? Progress::some : Progress::none;
    if (has_ended() || !state.attendance.leader()) return Transaction::progress(state);
    if (!arrived_) arrived_ = context().streams.look_at_any(Tag::briefing);
    if (arrived_) briefing_ = context().streams.receive_text(*arrived_);
    state.is_briefed = briefing_.has_value();
    return briefing_ ? Progress::over : Progress::none;
  }

  std::optional<Arrived> arrived_;
  std::optional<std::string> briefing_;
  bool has_activity_ = false;  ///< It counts as progress once.
};

Membership::Membership(MPI_Comm comm) : channel_(Channel::open(comm)) {
  auto farewell = std::make_unique<Farewell>();
  farewell->attend(Attendance::kFollows, nullptr);
  channel_->set_farewell(std::move(farewell));
  announce(Activity::other);
}

void Membership::announce(Activity activity, ByteSpan details) {
  briefing_ = std::make_shared<Bytes>();
  ByteWriter out(*briefing_);
  out.u8(static_cast<std::uint8_t>(activity));
  out.bytes(details);
}

void Membership::start(Transaction& transaction, std::uint64_t number) {
  const std::uint64_t follows = Attendance::joined_slot(Attendance::kFollows, own_left_out_);
  transaction.attend(has_joined_ ? follows : Attendance::kActive + number, briefing_);
  channel_->start(transaction);
}

void Membership::end(const Transaction& transaction) {
  if (attendance().has_joined_ranks()) last_leader_ = attendance().leader();
  // Such an error ends every join.
  const std::optional<Error>& error = transaction.error();
  if (error && error->kind() == ErrorKind::transport) last_leader_.reset();
  left_out_ = last_leader_ && !has_joined_ ? attendance().left_out() : 0;
}

void Membership::run(Transaction& transaction, std::uint64_t number) {
  start(transaction, number);
  channel_->wait(transaction);
  end(transaction);
  if (const std::optional<Error>& error = transaction.error()) throw Error(*error);
}

void Membership::agree(std::string_view name, const std::function<std::string()>& work) {
  Comparison comparison(name, work);
  Bytes details;
  ByteWriter out(details);
  out.varint(name.size());
  out.bytes(bytes_of(name));
  out.bytes(bytes_of(comparison.settings()));
  announce(Activity::agree, details);
  run(comparison);
}

std::vector<std::uint64_t> Membership::gather(
    std::string_view name, const std::function<std::string(std::uint64_t& number)>& work) {
  std::uint64_t own = 0;
  Comparison comparison(name, [&] { return work(own); });
  announce(Activity::other, bytes_of(name));
  run(comparison, own);
  std::vector<std::uint64_t> numbers(size());
  for (unsigned rank = 0; rank < size(); ++rank) numbers[rank] = attendance().number_of(rank);
  return numbers;
}

void Membership::listen() {
  has_joined_ = true;
  left_out_ = 0;
  auto listener = std::make_shared<Listener>();
  listener->attend(Attendance::joined_slot(Attendance::kWaits, own_left_out_), nullptr);
  channel_->start(*listener);
  listener_ = std::move(listener);
}

bool Membership::has_heard() const noexcept { return listener_->is_over(); }

void Membership::restart_timeout() noexcept { listener_->note_activity(); }

std::optional<Membership::Briefing> Membership::take_briefing() {
  const std::shared_ptr<Listener> listener = std::exchange(listener_, nullptr);
  if (const std::optional<Error>& error = listener->error()) throw Error(*error);
  const std::optional<std::string>& text = listener->briefing();
  if (!text) return std::nullopt;
  ByteReader in(bytes_of(*text));
  const auto activity = static_cast<Activity>(in.u8("activity"));
  return Briefing{.activity = activity, .details = {in.rest().begin(), in.rest().end()}};
}

void Membership::follow(const Briefing& briefing) {
  const auto text_of = [](ByteSpan bytes) { return std::string(bytes.begin(), bytes.end()); };
  if (briefing.activity == Activity::agree) {
    ByteReader in(briefing.details);
    const std::string name = text_of(in.bytes("name", in.varint("name's length")));
    agree(name, [&] { return text_of(in.rest()); });
    return;
  }
  Comparison refusal(text_of(briefing.details), []() -> std::string {
    fail(ErrorKind::transport, "it has called join(), so all ranks must join before this call");
  });
  run(refusal);
}

std::optional<unsigned> Membership::end_join() noexcept {
  has_joined_ = false;
  return std::exchange(last_leader_, std::nullopt);
}

}  // namespace gradwire::mpi
