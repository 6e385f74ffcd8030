"""The English phrases from which `contrasts` writes instructions, between bars.

A is the subject, B a text to enter, L a control's label, R a request, X any word, T a
time, and W somebody else.
"""

from typing import Literal

Effect = Literal["set", "clear", "on", "off", "press"]
CONTROL_PHRASES: dict[Effect, str] = {
    "set": """set the L of A to B|change A's L to B|update the L for A to B
    |update A's L: B|A's L should be B|A's L is now B|A has a new L: B|use B as A's L
    |put B as the L of A|replace the L of A with B|switch A's L over to B
    |correct the L on A to B|for A, the L needs to be B|B is the new L of A
    |save B as the L for A|A's L has changed to B|give A the L B|new L for A: B
    |edit A so that the L is B|make B the L of A|A's L is wrong, it should read B
    |A now uses B|enter B in the L field of A|A wants the L changed to B
    |assign the L B to A|record B as L for A|point A's L to B|A L -> B|A moved to B
    |put B down as A's L|use B for A instead|store B for A|B is right for A, save it
    |A's L no longer works, use B instead|the L on file for A should be B
    |the L that we have for A is outdated. It is B now|note that A's L is B
    |the correct L for A is B|A can be reached at B|A says the new one is B
    |we should have B on record for A|A's L has a typo, it's meant to be B
    |put B on A|A wants to use B rather than the old one|swap A's old L for B
    |overwrite the L of A with B|amend the L of A to B|update the L of A. It is B
    |move A over to B|set L = B on A|change A to B|fix the L for A, it's B""",
    "clear": """clear the L of A|empty A's L|remove the L of A|delete A's L|erase A's L
    |blank the L field for A|remove the L from A|leave the L of A empty|unset A's L
    |A's L should be blank|wipe the L on A|take the L off A""",
    "on": """turn on L for A|enable L for A|give A L|grant A L|grant L to A|make A L
    |make A a L|mark A as L|tick L for A|check the L box for A|set A to L|set A as L
    |A should be L|A needs L|A should have L|switch on the L flag of A|flag A as L
    |promote A to L|upgrade A to L|add A to L|set L to true for A|A is now L
    |A must get L rights|give A L access|let A have L permissions|put A on L
    |A has to become L|assign L to A|A gets L|I want A to be L|bump A up to L
    |A is missing L|A still doesn't have L, but needs it|A ought to be L
    |A was supposed to get L|A is not L so far and has to be|set A up as L""",
    "off": """turn off L for A|disable L for A|remove L from A|revoke A's L
    |take L away from A|untick L for A|uncheck the L box for A|A should lose L
    |A is no longer L|demote A from L|strip A of L rights|set L to false for A
    |remove A's L access|unmark A as L|take A off L|remove A from L|make A non-L
    |withdraw the L permissions of A|A should not be L anymore|drop the L flag of A""",
    "press": """L A|L for A|L: A|L of A|do a L on A|use L on A""",
}
"""Ways to ask for an effect on a control."""
OTHER_REQUESTS = """reset the password of A|change A's password to B|lock A|unlock A
    |suspend A|ban A|block A|deactivate A|freeze A|log out A|merge A with B|export A
    |download A as a file|print A|share A with B|send a message to A|email A about B
    |send A a reminder|invite A|call A|notify A|forward A to B|assign A to B|approve A
    |reject A|publish A|hide A|pin A|star A|tag A with B|add A to the group B
    |remove A from the group B|add a note to A|attach a file to A|comment on A|restore A
    |undo the last change to A|back up A|translate A|summarize A|schedule A for Monday
    |postpone A|set a due date for A|give A a high priority|move A to the top|pay A
    |refund A|verify A|sort everything by name|count the entries|list all entries
    |export everything|import the file B|log me out|change the language to B
    |switch to dark mode|restart the server|book a flight to B|order a pizza
    |write a poem about B|play some music|tell me a joke|create a group called B
    |delete the group B|clear the log|upload a photo for A|show the history of A
    |do something about A|thanks, that is all|hello
    |send an email to A|resend the confirmation to A|create a new entry called A"""
NEGATIONS = """don't R|do not R|do not R|never R|please don't R|you must not R
    |you shouldn't R|no need to R|there is no reason to R|I don't want you to R
    |make sure you do not R|be careful not to R|whatever you do, don't R|let's not R
    |we decided not to R|under no circumstances R|I'd rather you didn't R|don't R yet
    |do not R after all|it would be wrong to R|nobody should R|remember not to R
    |ignore my request to R|I was going to ask you to R, but never mind|avoid G
    |hold off on G|refrain from G|stop G|forget about G|cancel the plan to R
    |leave A alone|keep A|keep A as it is|A must stay|leave A unchanged|don't touch A
    |leave A as is, don't R|A should stay the same|A must not be P|A is not to be P
    |I changed my mind about G|scratch what I said about G|we are not G"""
"""G is a request in its -ing form, and P its verb's participle."""
QUESTIONS = """should I R?|should we R?|did you R?|did anyone R?|how do I R?
    |how would one R?|why did you R?|who is allowed to R?|what happens if I R?
    |is it safe to R?|would it be a good idea to R?|do we need to R?|when did we R?
    |do you think we should R?|explain how to R|I wonder whether to R
    |what would G do?|has A been P?|was A P?|who P A?|when was A P?|does A exist?
    |is A still there?|who is A?|what is A?|what do we know about A?|is there A?
    |tell me about A|can you tell me if A was P?|how many are there?|which ones are L?
    |is A L?|is A a L?|does A have L?|what is the L of A?|what's A's L?|is A's L B?
    |which L does A have?|check whether A is L|tell me the L of A|is A currently L?
    |can you tell me whether A has L?|do you know A's L?|find out if A has L
    |could you check what L A has?|let me know if A is L|how many have L?
    |what L do we have for A?|which L is on file for A?|when did A's L last change?"""
REQUESTS = """would you mind G?|I'd like you to R|we need to R|we should R|you can R
    |make sure to R|don't forget to R|be sure to R|remember to R|it's time to R
    |any chance you could R?|I was asked to R|my manager wants us to R|feel free to R
    |could you R when you get a moment?|it would be great if you could R|task: R
    |go into the app and R|can we R?|please R and save|R and confirm|R permanently
    |R completely|R in the system|R for good|R today|R, nothing else
    |they asked us to R, so please do|it was agreed to R; go ahead"""
"""Further ways to ask for a request itself."""
REPORTS = """A asked us to R|A wants us to R|A would like us to R|A wrote in to R
    |A called T and asked us to R|A has requested that we R|A keeps asking us to R
    |A says that we should R|A told W to R|W asked me to R|W wants to R|W said to R
    |W needs us to R|we got a request to R|the plan is to R|we forgot to R
    |I tried to R, but it didn't work|nobody has had time to R|we still have to R"""
"""Statements that somebody wants a request carried out; a call or a refusal follows."""
CALLS = """please do|please do that|go ahead|do it|can you do that?|could you do so?
    |please take care of it|can you handle it?|make it so|please make that change
    |can you sort that out?|please fix this|could you fix it?|please update it
    |would you mind?|please see to it|that's fine, go for it|it's approved, so proceed
    |can you make that happen?|please save that|let's get that done|please action this
    |go ahead with it|please put that in the system|can you help?|please correct that"""
REFUSALS = """but don't|don't do it|please ignore that|but we said no|that was withdrawn
    |do not go ahead|but not yet|hold off for now|that was a mistake, so do nothing
    |we won't|it was turned down|leave things as they are|is that a good idea?
    |did that happen?|has it been done?|never mind|but that is off the table"""
REMARKS = """A has left|A just joined us|A doesn't work here anymore|A got in touch T
    |A asked for this|A is out of date|A was entered by mistake|A is a duplicate
    |A starts on Monday|A changed teams|A has a new role|I just talked to A
    |A was only a test|we heard back about A|A isn't right|A has been approved
    |A's contract ended T|A moved and let us know|there is news about A
    |A can't get any work done|A has not been used for months|about A|regarding A
    |find A|look up A|open A|go to A|A is helping us out now|A was promoted T
    |A is X|A looks like X|A switched to another X|A wrote to us about the X
    |A is with the X team|there is a problem with A|A requested it|A is fake
    |A called T|A resigned T|A retired|A got married|A relocated to X|A is new here
    |A is taking over the X|A will cover for W|A now reports to W|A was hired T
    |A finished the training|A passed probation|A signed the paperwork|A is on leave
    |A never logged in|A can't log in|A is locked out|A isn't getting our messages
    |A hasn't received anything from us|A made a typo when signing up|A complained T
    |A opened a ticket|A confirmed it by phone|A lost access to the old X|A is a bot
    |A keeps posting junk|A violated the terms|A cancelled the subscription|A is spam
    |A was created twice|A was left over from the X|A came in with the import
    |A has been inactive for years|A is no longer with us|A is not needed for the X
    |A went to another company|A has an outdated X|A needs this for the X|A is overdue
    |A has been waiting since T|A is in charge of the X|A was discontinued|A sold out
    |A arrived T|A is already done|A came up in the meeting|A was moved to next year
    |W flagged A|W mentioned A T|W told me about A|I noticed something about A
    |our messages to A are being returned|we have the wrong details for A
    |we don't recognize A|nobody knows who made A|I got a note from A|re: A
    |we had a complaint about A|I was going through the list and saw A"""
"""Statements about the subject. With X, an unknown word is no reason to decline."""
ASIDES = """good morning|hi there|hello|hi team|sorry to bother you|quick favor|cheers
    |we are tidying up|W signed off on it|this came in from W|it's not urgent|thanks
    |thanks a lot|thanks in advance|much appreciated|I can't do it myself|no rush
    |the old one is wrong|that was agreed T|it is overdue|they asked for it|my mistake
    |we don't have much time|small request|ticket 4821|it's for the X|the audit is soon
    |I'm away from my desk|I don't have access|W is waiting for it|I checked with W
    |it should have happened T|following up on the call|it's a legal requirement
    |we reorganized T|the migration is finished|nothing else changes|hope you are well
    |I have verified everything|that's the last one for today|sorry for the late notice
    |we did a count T|there was a mix-up|plans have changed|tell me when it's done"""
TIMES = """yesterday|today|this morning|last week|last month|on Friday|in March|recently
    |a while ago|two days ago|earlier"""
BYSTANDERS = """my manager|the boss|HR|legal|support|security|finance|the team lead|IT
    |a colleague|the customer|the supplier|the director|my partner|somebody"""
NOUNS = "entry|record|item|row|account|account|profile|user|user|task|login"
NOUN_FORMS = """the {1} {0}|the {1} {0}|{1} {0}|the {0} {1}|the {1} named {0}|{0}'s {1}
    |the {1} for {0}|the {1} belonging to {0}|{0}|this {1}, {0},|the {1} ({0})"""
POSSESSIVES = "his|her|their|its"
PRONOUNS = "it|it|them|her|him|that one|that {1}|the {1}|this {1}|{0} {1}|{0} {1}"
CONNECTORS = (
    " and | and |, and also |, then | and then |. Also |; |. After that, |, plus "
)
PEOPLE = """maria john priya wei omar sofia liam noah emma olga yuki carlos fatima tom
    anna raj nina paul sara david grace hugo ines jack kim leo mia oscar pia ruth sam
    smith jones garcia patel kumar nguyen brown lee meyer lopez khan park wilson"""
VARIANTS = """small big extra pro plus lite max deluxe basic classic blue black white
    steel wooden junior senior second draft final backup kit case cover holder stand
    bag box cable refill bundle XL v2 II"""
"""Words that set a record apart from one with a shorter name."""
