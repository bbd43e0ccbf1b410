//! From requests to the operations that carry them out. Each operation's file says which commands it handles.

use api::events::Operator;
use api::failure::Failure;
use api::protocol::{Answer, Call, Handler, Request, Sink};

use super::Operations;

impl Handler for Operations {
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        self.check_anonymous(operator)?;
        let needs_lease = request.needs_lease();
        let answer = self
            .take_topic(&request, None)
            .and_then(|_turn| request.dispatch(self, Call { operator, sink }));
        if needs_lease {
            self.still_serves()?;
        }
        answer
    }
}
