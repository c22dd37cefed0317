"""Operations on plans that both clients and the supervisor share."""
